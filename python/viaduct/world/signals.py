"""Tells the program's handlers for the signals of a stop from those of Viaduct. No torch."""
from __future__ import annotations

import signal
import weakref
from typing import Any, Callable

SIGNALS = signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2
Handler = Callable[..., Any]

OWN_HANDLERS: weakref.WeakSet[Handler] = weakref.WeakSet()


def handlers_of_program() -> dict[signal.Signals, Handler]:
    return {number: handler for number in SIGNALS if callable(handler := signal.getsignal(number))
            and all(handler is not each for each in OWN_HANDLERS)}
