"""Runs a command under PyTorch's own torchrun on loopback, as the reference of a rehearsal.

usage: python3 -m viaduct.common.plain_torchrun RANKS OPTION... -- COMMAND...
"""
from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from torch.distributed import run as torchrun

from .. import rendezvous


def run(ranks: int, words: Sequence[str]) -> None:
    # torchrun shares this store. Its own would listen on all addresses.
    os.environ.update(RANK="0", MASTER_ADDR=rendezvous.LOOPBACK, MASTER_PORT="0")
    rendezvous.prepare()
    torchrun.main([f"--nproc-per-node={ranks}", f"--master-addr={rendezvous.LOOPBACK}",
                   f"--master-port={os.environ['MASTER_PORT']}", "--no-python", *words])


if __name__ == "__main__":
    run(int(sys.argv[1]), sys.argv[2:])
