"""Seeds for a script that sets none: equal before viaduct.join, and each rank's own after it.

So all ranks and all restarts build the same model and split their data alike.
"""
from __future__ import annotations

import random
import sys
import zlib
from typing import Any

import torch

_given: tuple[int, Any, Any] | None = None


def _numpy_state() -> Any:
    numpy = sys.modules.get("numpy")
    return numpy and numpy.random.get_state()[1].tobytes()


def seed_alike(seed: int) -> None:
    """At `import viaduct`. PyTorch's own first seed is a random number of more than 32 bits."""
    global _given
    if torch.initial_seed() < 2**32:
        return
    own = zlib.crc32(b"viaduct %d" % seed)      # a number that no script would choose
    torch.manual_seed(own)
    random.seed(own)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(own)
    _given = own, random.getstate(), _numpy_state()


def seed_apart(rank: int) -> None:
    """Leaves a generator alone if the script may have seeded it."""
    if _given is None:
        return
    own, python_state, numpy_state = _given
    apart = (own + 1 + rank) % 2**32
    if torch.initial_seed() == own:
        torch.manual_seed(apart)
    if random.getstate() == python_state:
        random.seed(apart)
    if numpy_state and _numpy_state() == numpy_state:
        sys.modules["numpy"].random.seed(apart)
