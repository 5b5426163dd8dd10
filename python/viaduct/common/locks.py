"""Makes locks under which no signal handler of an unchanged program runs.

Python runs a handler between any two instructions of the main thread. One that makes a collective
or saves would wait for a lock that its own thread holds, or for a thread that needs that lock.
So torchrun/saving/handlers.py asks is_held() first. Taking such a lock costs nothing extra.
"""
from __future__ import annotations

import threading
import weakref
from typing import Any

_all: set[weakref.ref[Any]] = set()     # a WeakSet cannot be read while another thread adds


def lock() -> threading.RLock:
    _all.add(weakref.ref(made := threading.RLock(), _all.discard))
    return made


def condition() -> threading.Condition:
    """A handler can still interrupt its wait(), which gives up the lock."""
    return threading.Condition(lock())


def is_held() -> bool:
    """Returns whether this thread holds any of them. Condition relies on _is_owned() too."""
    return any(each is not None and each._is_owned() for each in [ref() for ref in _all.copy()])
