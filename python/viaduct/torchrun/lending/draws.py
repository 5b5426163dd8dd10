"""Gives a micro-batch the same random numbers on any rank, in a rehearsal.

Dropout would otherwise hide whether lending changes the gradients.
"""
from __future__ import annotations

import contextlib
import os
import random
import sys
from collections.abc import Iterator

import torch


@contextlib.contextmanager
def _seeded(seed: int, device: torch.device) -> Iterator[None]:
    arrays = sys.modules.get("numpy.random")
    with contextlib.ExitStack() as stack:
        stack.enter_context(torch.random.fork_rng([device] if device.type != "cpu" else []))
        stack.callback(random.setstate, random.getstate())
        torch.manual_seed(seed)
        random.seed(seed)
        if arrays:
            stack.callback(arrays.set_state, arrays.get_state())
            arrays.seed(seed)
        yield


def of(step: int, rank: int, position: int,
       device: torch.device) -> contextlib.AbstractContextManager[None]:
    """Returns a context that seeds the micro-batch which that rank has loaded, on any rank."""
    if "VIADUCT_REHEARSAL" not in os.environ:
        return contextlib.nullcontext()
    return _seeded(hash((step, rank, position)) % (1 << 32), device)
