"""Names the code that makes a call, alike on all machines that have the same code."""
from __future__ import annotations

import functools
import hashlib
import inspect
import linecache
import os
from collections.abc import Iterable
from types import CodeType, FrameType
from typing import NamedTuple

from .. import callers

MARK_DIGITS = 6


class Origin(NamedTuple):
    line: str       # FILE:LINE
    function: str   # FILE:FUNCTION
    mark: str       # of an installed function's source, or else of the line that calls
    way: str        # a hash of all callers, which tells the training from an evaluation

    @property
    def name(self) -> str:
        """Returns its entry for sync.between.keep_inside, which fits no changed caller."""
        return f"{self.function}@{self.mark}"

    def is_among(self, entries: Iterable[str]) -> bool:
        return any(each in (self.name, self.function) for each in entries)


def digest(lines: Iterable[str]) -> str:
    """Returns a hash that ignores empty lines, and those with only a comment."""
    code = [line.rstrip() for line in lines if line.strip()[:1] not in ("", "#")]
    return hashlib.sha256("\n".join(code).encode(errors="replace")).hexdigest()[:16]


@functools.lru_cache(1024)
def source_digest(code: CodeType) -> str:
    """Returns the hash of a function's source, or nothing if that cannot be read."""
    try:
        return digest(inspect.getsourcelines(code)[0])
    except (OSError, TypeError, SyntaxError):
        return ""


def _mark(frame: FrameType) -> str:
    """Hashes the calling line, or the whole function if it is installed.

    A user edits a script all the time, but does not see what an upgrade changes.
    """
    path = frame.f_code.co_filename
    of_function = source_digest(frame.f_code) if "-packages" + os.sep in path else ""
    return (of_function or digest([linecache.getline(path, frame.f_lineno).strip()]))[:MARK_DIGITS]


def _way() -> str:
    places = []
    for frame in callers.frames():
        if not callers.is_library(frame):
            places.append(f"{callers.file_of(frame)}:{frame.f_lineno}")
        if (frame.f_code.co_name, frame.f_globals.get("__name__")) == ("<module>", "__main__"):
            break       # each site may start the script by another tool
    return digest(places)


@functools.lru_cache(1024)
def _find(stack: int) -> Origin:
    frame = callers.nearest()
    file = callers.file_of(frame)
    return Origin(f"{file}:{frame.f_lineno}", f"{file}:{frame.f_code.co_name}", _mark(frame),
                  _way())


def present() -> Origin:
    """Returns the origin of the call that this thread is making."""
    return _find(callers.quick_stack())
