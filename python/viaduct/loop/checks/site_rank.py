"""A framework's rank before its trainer is adapted, which would be 0 at each site.

It imports no torch, so that viaduct.auto_adapt can start it before the script's first line.
"""
from __future__ import annotations

import functools
import linecache
import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

from ... import patches
from .. import planned
from . import callers

EARLY = "_viaduct.loop.checks.site_rank"        # auto_adapt/__init__.py explains this name
SHOWN = ("print(", 'f"', "f'", "logger.")


def _rank() -> int:
    """An import of Lightning does not show that the script needs a rank 0."""
    asked, rank = set(planned.asked), planned.rank()
    planned.asked.intersection_update(asked)
    return rank


class _Zero(int):
    """Lightning's rank 0 at a later site. It sees who compares it."""

    def __eq__(self, other: object) -> bool:
        frame = sys._getframe(1)
        if callers.module_of(frame) != "lightning_utilities.core.rank_zero":
            watch().note("rank_zero_only", frame)
        elif frame.f_back and callers.role_of(      # not for Lightning's messages
                str(getattr(frame.f_locals.get("fn"), "__module__", ""))) == callers.OWN:
            watch().note("rank_zero_only", frame.f_back)
        return other == 0

    def __hash__(self) -> int:
        return 0

    def __reduce__(self) -> tuple[type, tuple[int]]:
        return int, (0,)


def _change_lightning(make: Callable[[int], int]) -> None:
    for name in patches.RANKS_OF_LIGHTNING:
        if name.partition(":")[0] in sys.modules:
            patches.replace(name, make, optional=True)


class Ranks:
    """A script that calls Viaduct keeps a rank 0 at each site: it may download data there."""

    def __init__(self) -> None:
        self._places: dict[str, None] = {}
        self._of_site: int | None = None        # Lightning's rank at its import
        self._counts_all = False

    def note(self, name: str, frame: FrameType) -> None:
        if callers.role_of(callers.module_of(frame)) == callers.OWN and not linecache.getline(
                frame.f_code.co_filename, frame.f_lineno).lstrip(" +").startswith(SHOWN):
            place = callers.place_of(frame.f_code, frame.f_lineno, frame.f_globals)
            self._places[f"{name} at {place}"] = None

    def at_import(self, is_unchanged: Callable[[], bool], rank: int) -> int:
        if self._of_site is not None:       # Lightning's two packages share one rank
            return rank
        self._of_site = _Zero() if not rank and _rank() else rank
        self._counts_all = is_unchanged()
        return _rank() if self._counts_all else self._of_site

    def count_site(self) -> None:
        """The program has turned out to call Viaduct."""
        if self._counts_all:
            self._counts_all = False
            _change_lightning(lambda rank: rank if self._of_site is None else self._of_site)

    def end(self) -> list[str]:
        """Gives the places that have read the rank of one site."""
        self._of_site, self._counts_all = 0, False
        _change_lightning(int)
        return list(self._places)


_made: list[Ranks] = []


def watch(is_unchanged: Callable[[], bool] = lambda: False) -> Any:
    """The process's Ranks. The first call applies the patches."""
    if __name__ != EARLY and EARLY in sys.modules:
        return sys.modules[EARLY].watch()
    if _made:
        return _made[0]
    _made.append(ranks := Ranks())

    def index(original: Any) -> Any:
        """It stays, because a script may pair it with rank 0 of torch.distributed."""
        def get(arguments: object) -> Any:
            ranks.note("process_index", sys._getframe(1))
            return original.fget(arguments)
        return original.getter(get)

    patches.replace("transformers.training_args:TrainingArguments.process_index", index,
                    optional=True)
    for name in patches.RANKS_OF_LIGHTNING:
        patches.replace(name, functools.partial(ranks.at_import, is_unchanged), optional=True)
    return ranks
