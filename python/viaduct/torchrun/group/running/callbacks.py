"""Calls that a program makes in the callback of a future, as PowerSGD does.

Callbacks run when the link has answered, in an order that differs between ranks. Counted in that
order, two such calls of one size would be swapped unnoticed. So each takes its number from the call
whose future it follows. Another group cannot count in that way. Its call takes the place at which
the program has added the callback: it waits for earlier callbacks, or is refused as too late.

On GPUs, a callback's call of another group is always refused, because NCCL needs one order over all
groups. The check misses a functional collective in a group of one site, and a callback on the
future of `collect_all` or of a `recv`.
"""
from __future__ import annotations

import functools
import hashlib
import itertools
import threading
import weakref
from types import ModuleType
from typing import Any, Callable, TypeVar

import torch

from .... import patches
from ....common import locks
from ....imports import after_import

EARLIER_S = 10.0    # for earlier callbacks, which may need this thread

Place = tuple[int, ...]     # in the program's order; those inside a callback begin with its own
_T = TypeVar("_T")
_thread = threading.local()
_places = itertools.count()
_changed = locks.condition()
_waiting: set[Place] = set()    # callbacks that have not returned
_turns: dict[int, _Turns] = {}      # by the id of a group, while any callback waits
_unmarked_then = torch.Future.then


class _Turns:
    def __init__(self) -> None:
        self.lock = locks.lock()
        self.last: Place = ()   # of the group's calls


class Origin:
    """A call, as its callbacks know it."""

    def __init__(self, group: object, number: int) -> None:
        self.group, self._number, self._followers = group, number, itertools.count()

    def next_number(self) -> int:
        """Returns the number for a callback's next call, above all that a group counts to."""
        digest = hashlib.sha256(f"{self._number}/{next(self._followers)}".encode()).digest()
        return int.from_bytes(digest[:8], "little") + 2**64


ORIGINS: weakref.WeakKeyDictionary[Any, Origin] = weakref.WeakKeyDictionary()       # by future


def running() -> Origin | None:
    """Returns the call whose callback this thread is in, if any."""
    return getattr(_thread, "origin", None)


def _next_place() -> Place:
    return (*getattr(_thread, "place", ()), next(_places))


def refuse_inside(what: str) -> None:
    if running():
        raise RuntimeError(
            f"viaduct: the program makes {what} in the callback of a call over several sites, and "
            "its order is not certain, so tensors could be swapped. Call wait() on the first call, "
            "and make the second one after it")


def _is_on_gpu(value: object) -> bool:
    if isinstance(value, (list, tuple)):
        return any(map(_is_on_gpu, value))
    return isinstance(value, torch.Tensor) and not value.is_cpu


def in_turn(group: object, start: Callable[[], _T], arguments: object = ()) -> _T:
    """Starts a call of a group. It raises unless all ranks make their calls in one order."""
    if not _waiting or ((origin := running()) and origin.group is group):
        return start()
    if origin and _is_on_gpu(arguments):    # NCCL needs one order over all groups, also Viaduct's
        refuse_inside("a call of another group on a GPU")
    place, own = _next_place(), getattr(_thread, "place", ())

    def is_next() -> bool:
        return not any(each < own and each != own[:len(each)] for each in _waiting)

    with _changed:
        if origin and not _changed.wait_for(is_next, EARLIER_S):
            refuse_inside("a call of another group")
        turns = _turns.setdefault(id(group), _Turns())
    with turns.lock:
        if place < turns.last:
            refuse_inside("a call of another group")
        turns.last = max(place, turns.last)
        return start()


def _native_call(original: Callable[..., Any], group: object, *arguments: Any,
                 **keywords: Any) -> Any:
    return in_turn(group, lambda: original(group, *arguments, **keywords), arguments)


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
    with _changed:
        _waiting.add(place := _next_place())

    def marked(done: Any) -> Any:
        before = running(), getattr(_thread, "place", ())
        _thread.origin, _thread.place = origin, place
        try:
            return callback(done)
        finally:
            _thread.origin, _thread.place = before
            with _changed:
                _waiting.discard(place)
                if not _waiting:
                    _turns.clear()
                _changed.notify_all()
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
