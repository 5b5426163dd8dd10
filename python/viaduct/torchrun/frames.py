"""Reads the stacks of a program's threads, and the exceptions that they handle."""
from __future__ import annotations

import contextlib
import gc
import sys
from collections.abc import Iterator
from types import FrameType


@contextlib.contextmanager
def _without_collection() -> Iterator[None]:
    """Pauses the garbage collector, which can deadlock the calls below in Python 3.11."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def of_threads() -> dict[int, FrameType]:
    """Returns sys._current_frames()."""
    with _without_collection():
        return sys._current_frames()


def threads_without_exception() -> set[int]:
    """Returns the threads that handle no exception now. Python 3.9 cannot tell, and gives none."""
    with _without_collection():
        handled: dict[int, object] = getattr(sys, "_current_exceptions", dict)()
    return {thread for thread, each in handled.items() if each in (None, (None, None, None))}
