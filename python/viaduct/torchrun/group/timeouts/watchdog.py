"""Gives a Limit to a wait in native code, whose own timeout could not pause. No torch."""
from __future__ import annotations

import threading
import time
from contextlib import suppress
from datetime import timedelta
from typing import Callable

from ....common import locks
from .limits import Limit

LOOK_EVERY_S = 0.1
# An alarm ends the wait for a member, and the first one reports when other sites take too long.
NO_LIMIT = timedelta(days=365)
_looks: set[Callable[[], None]] = set()
_looking = locks.lock()
_starting = threading.Lock()        # whoever gets it starts the thread


def repeat(look: Callable[[], None]) -> None:
    """Calls that function from now on, in the one thread of this module."""
    _looks.add(look)
    if _starting.acquire(blocking=False):
        threading.Thread(target=_serve, name="viaduct-watchdog", daemon=True).start()


def stop() -> None:
    """Forgets all functions, because a thread that is inside PyTorch at the exit would abort."""
    with _looking:
        _looks.clear()


def _look_at_all() -> None:
    for look in _looks.copy():
        with suppress(Exception):       # interrupting a wait of gloo raises here too
            look()


def _serve() -> None:
    while True:
        time.sleep(LOOK_EVERY_S)
        with _looking:
            _look_at_all()


class Alarm:
    """Calls `interrupt` once if the limit expires before cancel(), unless the wait is over."""

    def __init__(self, limit_s: float, interrupt: Callable[[], object],
                 is_over: Callable[[], bool] = bool) -> None:
        self._limit, self._interrupt, self._is_over = Limit(limit_s), interrupt, is_over
        self._lock = locks.lock()
        self._has_rung = False
        repeat(self._look)

    def _look(self) -> None:
        if self._limit.left_s():
            return
        with self._lock:
            if self._look in _looks:
                _looks.remove(self._look)
                if not self._is_over():
                    self._has_rung = True
                    self._interrupt()

    def cancel(self) -> bool:
        """Cancels the alarm, and returns whether the wait was interrupted."""
        with self._lock:
            _looks.discard(self._look)
            return self._has_rung
