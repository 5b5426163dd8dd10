"""Keeps PyTorch's own timeouts from firing while a rank waits for another site. Not run on a GPU.

A wait for a store is repeated. A call of a group inside one site can be neither repeated nor seen
from Python, so those that begin while a file is on its way get more time. A lone save in local
steps comes without warning, so there each call gets the time that such a save could wait.

Without any timeout, a real hang would stay unnoticed. A save that does not wait would lack the
slower site's steps.
"""
from __future__ import annotations

import math
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import timedelta
from typing import Any, Callable

import torch.distributed as dist

from .... import patches
from ....common import locks
from .. import registry
from ..observers import OBSERVERS
from . import watchdog
from .limits import local_steps

# Finite, so that a hang still ends. The odd part tells an extended timeout from a program's own.
EXTENSION = timedelta(hours=6, milliseconds=7)
STORES: list[Any] = []      # NCCL waits there at its first call
Setting = tuple[timedelta, Callable[[timedelta], None]]     # a timeout, and how to change it
_TIMED_OUT = re.compile("wait timeout|socket timeout|timed out after", re.IGNORECASE)
_extended: dict[timedelta, timedelta] = {}      # gives the program's own timeout
_is_for_files: list[bool] = []      # not empty while they have the whole EXTENSION
_lock = locks.lock()


def timeouts_of(group: Any) -> Iterator[Setting]:
    """Yields the timeouts of those backends of a group of PyTorch that let them change."""
    for device in group._device_types:
        with suppress(AttributeError):
            backend = group._get_backend(device)
            yield backend.options._timeout, (getattr(backend, "set_timeout", None)
                                             or backend._set_default_timeout)


def yield_to_alarms(native: Any, timeout: timedelta, has_nccl: bool) -> None:
    """Sets the timeout of a site's part of a larger group, so that it cannot fire for a file.

    That group calls the part only if it is NCCL, and then alarms keep the timeout.
    """
    for _, change in timeouts_of(native):
        change(watchdog.NO_LIMIT if has_nccl else timeout)


def _set_timeout(original: Callable[..., None], timeout: timedelta, group: Any = None) -> None:
    """Passes a timeout to a group over several sites, which PyTorch before 2.14 would skip."""
    chosen = dist.group.WORLD if group is None else group
    with _lock:
        getattr(chosen, "_set_default_timeout", lambda _: original(timeout, group))(timeout)
        adjust()


def _timeouts() -> Iterator[Setting]:
    for group in list(registry.c10d._world.pg_map):
        if type(group) is dist.ProcessGroup:
            yield from timeouts_of(group)
    for store in STORES:
        yield store.timeout, store.set_timeout


def _expects_files() -> bool:
    return any(observer.expects_files() for observer in OBSERVERS)


def _lag(timeout: timedelta) -> timedelta:
    """Rounds up to a power of two, so that timeouts seldom change. Each has its own odd part."""
    if not (lag_s := local_steps.lag_s(timeout.total_seconds())):
        return timedelta()
    power = math.ceil(math.log2(max(lag_s, 1)))
    return min(timedelta(seconds=2 ** min(power, 20), milliseconds=8 + power), EXTENSION)


def adjust() -> None:
    """Extends the program's timeouts for a file that is on its way, or for a slower site."""
    with _lock:
        _is_for_files[:] = [True] * _expects_files()
        if not (_is_for_files or local_steps.made or _extended):
            return
        for timeout, change in _timeouts():
            own = _extended.get(timeout, timeout)
            if more := EXTENSION if _is_for_files else _lag(own):
                _extended[own + more] = own
            if own + more != timeout:
                change(own + more)
        if not (_is_for_files or local_steps.made):
            _extended.clear()


def follow_call() -> None:
    """Extends them before the program learns of a file from a call that ends."""
    with _lock:
        if not _is_for_files and _expects_files():
            adjust()


def patiently(wait: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    """Repeats a wait for a store that has timed out, if a rank has waited for a file meanwhile."""
    while True:
        begin_s = time.monotonic()
        try:
            result = wait(*arguments, **keywords)
        except RuntimeError as error:
            is_excused = any(observer.excused_until_s() > begin_s for observer in OBSERVERS)
            if not is_excused or not _TIMED_OUT.search(str(error).partition("\n")[0]):
                raise
        else:
            follow_call()
            return result


def install() -> None:
    for name in patches.STORE_WAITS:
        patches.wrap(name, patiently, optional=True)
    patches.wrap("torch.distributed.distributed_c10d:_set_pg_timeout", _set_timeout, optional=True)
    watchdog.repeat(adjust)
