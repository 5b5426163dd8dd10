"""Finds the places where a script counts the ranks of one site.

It imports no torch, so that viaduct.auto_adapt can start it before the script's first line.
"""
from __future__ import annotations

import functools
import os
import sys
from types import CodeType
from typing import Any

from ... import patches
from ...imports import after_import
from . import callers

EARLY = "_viaduct.loop.checks.site_size"        # auto_adapt/__init__.py explains this name
C10D = "torch.distributed.distributed_c10d"


class Sizes:
    def __init__(self) -> None:
        self.places: list[str] = []
        self.traces: Any = bool     # whether Dynamo reads the calling code; bool() is False
        self._alone = os.environ.get("WORLD_SIZE", "1") == "1"
        self._seen: set[tuple[CodeType, int]] = set()

    def read(self) -> None:
        frame, _ = callers.own_caller(sys._getframe())
        if frame and (frame.f_code, frame.f_lineno) not in self._seen:
            self._seen.add((frame.f_code, frame.f_lineno))
            if callers.size_counts(callers.source_of(frame), frame.f_lineno, self._alone):
                self.places.append(callers.place_of(frame.f_code, frame.f_lineno, frame.f_globals))


@functools.cache
def watch() -> Any:
    """The Sizes of this process. The first call applies the patches, which change no result."""
    if __name__ != EARLY and EARLY in sys.modules:
        return sys.modules[EARLY].watch()
    made = Sizes()

    def variable(original: Any, environment: object, name: object) -> Any:
        if isinstance(name, str) and name == "WORLD_SIZE" and not made.traces():
            made.read()
        return original(environment, name)

    def size(original: Any, group: object) -> Any:
        if not made.traces() and (group is None or group is sys.modules[C10D].GroupMember.WORLD):
            made.read()
        return original(group)

    def of_framework(original: Any) -> Any:
        def get(owner: object) -> Any:
            if not made.traces():
                made.read()
            return original.fget(owner)
        return original.getter(get)

    after_import("torch.compiler", lambda compiler: setattr(
        made, "traces", getattr(compiler, "is_dynamo_compiling", bool)))
    patches.wrap("os:_Environ.__getitem__", variable)
    patches.wrap(f"{C10D}:_get_group_size", size, optional=True)
    for name in patches.SIZES_OF_FRAMEWORKS:
        patches.replace(name, of_framework, optional=True)
    return made
