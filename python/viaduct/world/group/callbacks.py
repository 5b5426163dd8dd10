"""Calls that a program makes in the callback of a future, as PowerSGD does.

Callbacks run when the link has answered, in an order that differs between ranks. Counted in that
order, two such calls of one size would be swapped unnoticed. So each takes its number from the call
whose future it follows. Another group cannot count in that way. So its calls wait for the callbacks
that the program has added earlier, which gives them the same order on all ranks.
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
from .tensors import is_on_device

# Where a callback or a call would lie in the program if each callback ran at once, as with NCCL.
Position = tuple[int, ...]

_thread, _numbers = threading.local(), itertools.count()
_pending: set[Position] = set()     # callbacks that have not returned
_returned = threading.Condition()
_newest: dict[int, Position] = {}   # the last call of each group, by its id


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


def _position() -> Position:
    return *getattr(_thread, "position", ()), next(_numbers)


def _uses_device(value: object) -> bool:
    if isinstance(value, (list, tuple)):
        return any(map(_uses_device, value))
    return isinstance(value, torch.Tensor) and is_on_device(value)


def refuse(what: str) -> None:
    """Raises in a callback."""
    if running():
        raise RuntimeError(
            f"viaduct: the program makes {what} in the callback of a call over several sites. Such "
            "callbacks run in another order on each rank, so tensors could be swapped. Call wait() "
            "on the first call, and make the second one after it")


def check(group: object, arguments: object) -> None:
    """Waits until this call of a group is next in the program's order, or raises if it is late."""
    origin, position = running(), _position()
    if origin and origin.group is group:
        return
    if origin and _uses_device(arguments):      # NCCL needs one order over all of its groups
        refuse("a call of another group")
    if origin:
        with _returned:
            _returned.wait_for(lambda: all(each >= position[:len(each)] for each in _pending))
        if _newest.get(id(group), ()) > position:
            refuse("a call of a group that it has meanwhile used elsewhere")
    _newest[id(group)] = position


def _native_call(original: Callable[..., Any], group: Any, *arguments: Any, **keywords: Any) -> Any:
    check(group, (arguments, *keywords.values()))
    return original(group, *arguments, **keywords)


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
    position = _position()

    def marked(done: Any) -> Any:
        before = running(), getattr(_thread, "position", ())
        _thread.origin, _thread.position = origin, position
        try:
            return callback(done)
        finally:
            _thread.origin, _thread.position = before
            with _returned:
                _pending.remove(position)
                _returned.notify_all()

    with _returned:
        _pending.add(position)
    following = original(future, marked)
    if following is not None:
        ORIGINS[following] = origin
    return following


def install() -> None:
    patches.wrap("torch:Future.then", _chain)
    patches.wrap("torch:Future.add_done_callback", _chain)
