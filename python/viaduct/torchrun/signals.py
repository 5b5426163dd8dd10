"""Tells which of the program's signal handlers cannot wait for a common step. No torch."""
from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import signal
from typing import Any, Callable

from .. import patches

# These ask for a save (saving/holds.py). Another signal may be due at once, as a timeout is.
HELD = signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2
# These only inform. PyTorch's loaders and progress bars handle them.
_HARMLESS = signal.SIGCHLD, signal.SIGWINCH, signal.SIGCONT, signal.SIGURG
_OTHERS = sorted(signal.valid_signals() - {*HELD, *_HARMLESS})

_wakeup_fd = -1


def _set_wakeup_fd(original: Callable[..., int], fd: int, **keywords: Any) -> int:
    global _wakeup_fd
    before = original(fd, **keywords)
    _wakeup_fd = fd
    return before


def install() -> None:
    patches.wrap("signal:set_wakeup_fd", _set_wakeup_fd)


def unheld() -> str:
    """Names a signal that would reach the program at once, or returns nothing."""
    if _wakeup_fd >= 0:     # an event loop reads each signal there, whatever its handler does
        return "signals in an event loop"
    for number in _OTHERS:
        handler = _signal.getsignal(number)     # many times faster than that of `signal`
        if callable(handler) and getattr(handler, "handler", handler) is not (
                signal.default_int_handler):    # saving/handlers.py may have wrapped it
            return getattr(number, "name", f"signal {number}")
    return ""
