"""Holds a signal back from the program's handler, until the parents have halted all ranks.

With local steps, no call keeps the sites of a Trainer or of Lightning in the same step. A handler
may lead to a save, which needs that. So the ranks get the signal at one of the chances for a save.

The rank holds the signal, and not its parent, because Slurm, systemd and `timeout` signal the rank
directly. The parents send SIGTERM first and halt the ranks afterwards, so a program without a
handler ends at once.

If all ranks stay in one step, the handlers run there, because an evaluation can outlast the time
for a save. A loop without a framework gets its signals at once, since its calls still cross the
link.

Only SIGTERM, SIGUSR1 and SIGUSR2 wait, because SIGALRM may be a timeout inside the step. A program
that handles another signal keeps its small calls between the sites instead.
"""
from __future__ import annotations

import contextlib
import os
import signal
import threading
import time
from collections.abc import Iterator
from typing import Callable

from ...common import settings
from ...common.messages import place
from .. import channel
from . import time_limit, words
from .words import DUE, HELD, HOLDS, NO_SIGNAL, WAITING

LOOK_S, ENTRY_S = 0.005, 1.0

_holders: set[int] = set()      # this process, once it has trained; a fork shares its words
_handlers: dict[int, Callable[[], None]] = {}       # that the held signals have found


def _sites_drift() -> bool:
    return channel.VARIABLE in os.environ and len(place.from_environment().sites) > 1 and bool(
        settings.from_environment().local)


@contextlib.contextmanager
def holding() -> Iterator[None]:
    """Surrounds a framework's training loop."""
    own = words.own()
    if (own[HOLDS] and os.getpid() in _holders) or not _sites_drift():
        yield
        return
    _holders.add(os.getpid())
    own[HOLDS] = 1
    try:
        yield
    finally:
        own[HOLDS] = 0
        deliver(WAITING, DUE)


def admits(number: int, handler: Callable[[], None]) -> bool:
    """Returns whether the handler of that signal may run now, and else holds the signal."""
    if os.getpid() not in _holders:
        return True
    own = words.own()
    if own[words.TARGET] == words.LEAVE and number in words.WARNINGS:
        return False
    if not own[HOLDS] or own[HELD[number]] == DUE:
        own[HELD[number]] = NO_SIGNAL
        return True
    _handlers[number], own[HELD[number]] = handler, WAITING
    if number == signal.SIGTERM and not time_limit.is_over(own, channel.own_name()):
        own[words.WANTS_END] = 1
    return False


def deliver(*states: int) -> None:
    """Sends the held signals in these states again. Only the main thread runs their handlers."""
    own, main = words.own(), threading.main_thread()
    for number, word in HELD.items():
        if own[word] not in states:
            continue
        if not callable(signal.getsignal(number)):      # removed since; the default would kill
            own[word] = NO_SIGNAL
            if threading.current_thread() is main and number in _handlers:
                _handlers.pop(number)()
        else:
            own[word], until_s = DUE, time.monotonic() + ENTRY_S
            signal.pthread_kill(main.ident or 0, number)
            while own[word] == DUE and time.monotonic() < until_s:
                time.sleep(LOOK_S)
            if own[word] == DUE:    # the main thread is in a native call
                own[word] = NO_SIGNAL
