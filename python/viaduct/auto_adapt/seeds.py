"""A program may split its data at random before it builds a trainer, and without a seed.

All ranks and all restarts must then draw the same numbers, as they do after `import viaduct`.
"""
from __future__ import annotations

import contextlib
import os
import random
import sys
import zlib
from collections.abc import Iterable, Iterator
from typing import Any, Callable

from ..imports import after_import

SEEDED = "VIADUCT_SEEDED_PID"       # the children of that process keep seeds of their own


def _key(generator: Any) -> object:
    """Of a Mersenne Twister. It stays for the first 624 draws, of which imports make some."""
    copy = random.Random()
    if generator is random:
        copy.setstate(random.getstate())
    else:
        _, words, position, *_ = generator.get_state()
        copy.setstate((3, (*words.tolist(), position), None))
    copy.getrandbits(64)
    return copy.getstate()[1][:-1]


def seed_with(frameworks: Iterable[str], unless: Callable[[], bool]) -> None:
    """Once one of these is imported, seeds each generator that the program has not seeded."""
    seed = zlib.crc32(b"viaduct %d" % int(os.environ.get("VIADUCT_SEED", 1)))
    first: dict[object, object] = {random: _key(random)}

    def seed_twister(generator: Any) -> None:
        if not unless() and first.pop(generator, None) == _key(generator):
            generator.seed(seed)

    def seed_torch(torch: Any) -> None:
        # loop/seeds.py takes more than 32 bits for "not seeded by the program".
        if not unless() and first.pop("torch", None) == torch.initial_seed() >= 2**32:
            torch.manual_seed(2**32 + seed)

    def seed_all(_framework: object) -> None:
        if os.environ.setdefault(SEEDED, str(os.getpid())) == str(os.getpid()):
            seed_twister(random)
            after_import("numpy.random", seed_twister)
            after_import("torch", seed_torch)

    after_import("numpy.random", lambda module: first.update({module: _key(module)}))
    after_import("torch", lambda torch: first.update(torch=torch.initial_seed()))
    for name in frameworks:
        after_import(name, seed_all)


@contextlib.contextmanager
def kept() -> Iterator[None]:
    """`import viaduct` would replace the seeds of a program that seeds all but PyTorch."""
    numpy = sys.modules.get("numpy.random")
    of_python, of_numpy = random.getstate(), numpy and numpy.get_state()
    yield
    random.setstate(of_python)
    if numpy:
        numpy.set_state(of_numpy)
