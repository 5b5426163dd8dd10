"""Runs a command under PyTorch's own torchrun on loopback, as the reference of a rehearsal.

usage: python3 -m viaduct.common.rehearsal.plain_torchrun TORCHRUN_ARG...

VIADUCT_PLAIN_VARIABLES has two JSON objects for the environment of the ranks, which may hold
secrets. torchrun itself starts without them, so that it stays as it is. The second one has
defaults, which count only if there is no GPU.
"""
from __future__ import annotations

import json
import os
import sys

import torch
from torch.distributed import run as torchrun

from ... import rendezvous


def main(*words: str) -> None:
    variables, cpu_defaults = json.loads(os.environ.pop("VIADUCT_PLAIN_VARIABLES"))
    # torchrun shares this store. Its own would listen on all addresses.
    os.environ.update(RANK="0", MASTER_ADDR=rendezvous.LOOPBACK, MASTER_PORT="0")
    rendezvous.prepare()
    os.environ.update(variables)
    for name, value in cpu_defaults.items():
        if not torch.cuda.is_available():
            os.environ.setdefault(name, value)
    torchrun.main([f"--master-addr={rendezvous.LOOPBACK}",
                   f"--master-port={os.environ['MASTER_PORT']}", "--no-python", *words])


if __name__ == "__main__":
    main(*sys.argv[1:])
