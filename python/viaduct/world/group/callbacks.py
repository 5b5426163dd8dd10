"""Calls that a program makes in the callback of a future, as PowerSGD does.

Callbacks run when the link has answered, in an order that differs between ranks. Counted in that
order, two such calls of one size would be swapped unnoticed. So each takes its number from the call
whose future it follows.
"""
from __future__ import annotations

import hashlib
import itertools
import threading
import weakref
from typing import Any, Callable

from ... import patches

_thread = threading.local()


class Origin:
    """A call, as its callbacks know it."""

    def __init__(self, group: object, number: int) -> None:
        self.group, self._number, self._followers = group, number, itertools.count()

    def next_number(self) -> int:
        """Above all that a group counts to."""
        digest = hashlib.sha256(f"{self._number}/{next(self._followers)}".encode()).digest()
        return int.from_bytes(digest[:8], "little") + 2**64


ORIGINS: weakref.WeakKeyDictionary[Any, Origin] = weakref.WeakKeyDictionary()       # by future


def running() -> Origin | None:
    """The call whose callback this thread is in."""
    return getattr(_thread, "origin", None)


def _chain(original: Callable[..., Any], future: Any, callback: Callable[[Any], Any]) -> Any:
    origin = ORIGINS.get(future)
    if origin is None:
        return original(future, callback)

    def marked(done: Any) -> Any:
        before, _thread.origin = running(), origin
        try:
            return callback(done)
        finally:
            _thread.origin = before
    following = original(future, marked)
    if following is not None:
        ORIGINS[following] = origin
    return following


def install() -> None:
    patches.wrap("torch:Future.then", _chain)
    patches.wrap("torch:Future.add_done_callback", _chain)
