"""Calls that a program makes in the callback of a future, as PowerSGD does.

Callbacks run when the link has answered, in an order that differs between ranks. Counted in that
order, two such calls of one size would be swapped unnoticed. So each takes its number from the call
whose future it follows. Another group cannot count in that way, so its calls are refused there.
"""
from __future__ import annotations

import functools
import hashlib
import itertools
import threading
import weakref
from types import ModuleType
from typing import Any, Callable

import torch

from ... import patches
from ...imports import after_import

_thread = threading.local()
_unmarked_then = torch.Future.then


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


def check(group: object, what: str = "a call of another group") -> None:
    """Raises in a callback, unless that follows a call of this group."""
    if (origin := running()) and origin.group is not group:
        raise RuntimeError(
            f"viaduct: the program makes {what} in the callback of a call over several sites. Such "
            "callbacks run in another order on each rank, so tensors could be swapped. Call wait() "
            "on the first call, and make the second one after it")


def _native_call(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    check(None)
    return original(*arguments, **keywords)


@functools.cache
def _watch_native_groups() -> None:
    """Patches PyTorch's own groups. Only a program with callbacks pays for that."""
    names = [f"torch.distributed:ProcessGroup.{name}" for name in (*patches.GROUP_METHODS, "recv")]
    for name in names:
        patches.wrap(name, _native_call, optional=True)

    def hide_from_compiler(dynamo: ModuleType) -> None:
        for name in names:
            patches.replace(name, dynamo.disable, optional=True)
    after_import("torch._dynamo", hide_from_compiler)


def _chain(original: Callable[..., Any], future: Any, callback: Callable[[Any], Any]) -> Any:
    origin = ORIGINS.get(future)
    if origin is None:
        return original(future, callback)
    _watch_native_groups()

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


def of_tensor(future: Any) -> Any:
    """Returns the future of a call's only tensor. This callback makes no call, so is not marked."""
    return _unmarked_then(future, lambda done: done.value()[0])


def install() -> None:
    patches.wrap("torch:Future.then", _chain)
    patches.wrap("torch:Future.add_done_callback", _chain)
