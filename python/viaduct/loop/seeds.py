"""Seeds for a script that sets none: equal before viaduct.join, and each rank's own after it.

So all ranks and all restarts build the same model and split their data alike.
"""
from __future__ import annotations

import contextlib
import importlib
import random
import sys
import zlib

import torch

_given: int | None = None


def seed_alike(seed: int) -> None:
    """At `import viaduct`. PyTorch's own first seed is a random number of more than 32 bits."""
    global _given
    if torch.initial_seed() < 2**32:
        return
    _given = zlib.crc32(b"viaduct %d" % seed)       # a number that no script would choose
    torch.manual_seed(_given)
    random.seed(_given)
    with contextlib.suppress(ImportError):
        importlib.import_module("numpy").random.seed(_given)


def is_scripts(ranks: int) -> bool:
    """Whether the script has seeded PyTorch itself."""
    return _given is None or (torch.initial_seed() - _given) % 2**32 > ranks


def seed_apart(rank: int) -> None:
    """Unless the script has seeded PyTorch. The others follow from their present state, which the
    script may have set."""
    if _given is None or torch.initial_seed() != _given:
        return
    torch.manual_seed((_given + 1 + rank) % 2**32)
    random.seed(f"{random.random()} {rank}")
    numpy = sys.modules.get("numpy")
    if numpy:
        numpy.random.seed([int(numpy.random.randint(2**31)), rank])
