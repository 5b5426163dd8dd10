"""Watches a program's own signal handlers, so that the parents can judge their save. No torch.

A handler cannot run while the main thread holds a lock of common/locks.py. The wrapper then sends
the signal again a little later. So a call pays for no check, and a handler can interrupt most waits
for another rank.
"""
from __future__ import annotations

import _thread
import atexit
import contextlib
import os
import signal
import time
from collections.abc import Iterator
from types import FrameType
from typing import Any, Callable

from ... import patches
from ...common import locks
from .. import channel, signals
from . import exits, flags, holds, time_limit, words
from .words import EXIT, HANDLED_S, HANDLER, IS_ENDING, SIGNALS, STRAY_HANDLER, STRAY_SIGNAL

Original = Callable[..., Any]
RETRY_S, RETRY_MAX_S = 0.001, 0.05      # a lock can span a wait for the link
# These may ask a program to end too, but Viaduct never sends or holds them.
OTHER_ENDINGS = signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGXCPU

_set_handler = signal.signal
_raised: list[BaseException] = []       # by a handler, such as SystemExit
_flags: list[Callable[[], bool]] = []   # whether a flag of a stray signal is still raised


def _look_at_flags() -> None:
    if exits.is_rank():
        words.own()[words.STRAY_FLAG] = any(is_raised() for is_raised in _flags)


def _send_again(number: int, delay_s: float) -> None:
    """Repeats a signal in a moment. A threading.Thread would need locks of its own."""
    def send(thread: int) -> None:
        time.sleep(delay_s)
        if callable(signal.getsignal(number)):      # the default would kill
            signal.pthread_kill(thread, number)
    with contextlib.suppress(RuntimeError):     # the interpreter is ending
        _thread.start_new_thread(send, (_thread.get_ident(),))


class _Watched:
    def __init__(self, handler: Original) -> None:
        self.handler, self._is_running = handler, False
        self._retry_s = RETRY_S
        # asyncio's handler does nothing. Its loop reads each signal, and each repeat, from a pipe.
        self._may_wait = getattr(handler, "__module__", None) != "asyncio.unix_events"

    def __call__(self, number: int, frame: FrameType | None) -> None:
        if self._may_wait and locks.is_held():
            _send_again(number, self._retry_s)
            self._retry_s = min(2 * self._retry_s, RETRY_MAX_S)
            return
        self._retry_s = RETRY_S
        if number in OTHER_ENDINGS:
            self._watch_stray(number, frame)
        elif number not in SIGNALS:
            self.handler(number, frame)
        elif not self._may_wait or holds.admits(number, lambda: self._watch(number, None)):
            self._watch(number, frame)

    def _watch_stray(self, number: int, frame: FrameType | None) -> None:
        """Notes a signal from outside, which may cut the training short; parent/verdicts.py."""
        own = words.own()
        if not exits.is_rank() or own[IS_ENDING] or own[words.TRAINED_STEP] == channel.steps() > 0:
            self.handler(number, frame)
            return
        own[words.STRAY_STEP], own[STRAY_SIGNAL] = channel.steps(), number
        own[STRAY_HANDLER] = words.ENTERED
        is_watched = channel.is_stepping() and not own[HANDLER] and channel.VARIABLE in os.environ
        if is_watched:
            from . import last_writes
            last_writes.begin()
        before = flags.raised(self.handler, number)
        self.handler(number, frame)
        own[STRAY_HANDLER] = words.RETURNED
        has_saved = is_watched and last_writes.has_written()
        if new := flags.new(before, flags.raised(self.handler, number), has_saved):
            if not _flags:
                atexit.register(_look_at_flags)
            _flags.append(lambda: not new.isdisjoint(flags.raised(self.handler, number)))
            own[words.STRAY_FLAG] = 1
        if is_watched:
            own[EXIT] = words.UNKNOWN

    def _watch(self, number: int, frame: FrameType | None) -> None:
        own = words.own()
        is_request = number == signal.SIGTERM and not time_limit.is_over(own, channel.own_name())
        if not channel.is_stepping() or not (is_request or own[IS_ENDING]):
            self._watch_stray(number, frame)
            return
        if self._is_running:    # a scheduler's signal and the parent's must not make two saves
            return
        self._is_running = True
        own[HANDLER], own[HANDLED_S] = words.ENTERED, int(time.monotonic())
        from . import last_writes
        last_writes.begin()
        try:
            self.handler(number, frame)
        except BaseException as error:
            _raised.append(error)
            raise
        own[HANDLER], own[EXIT], self._is_running = words.RETURNED, words.UNKNOWN, False


def _backward(original: Original, *arguments: Any, **keywords: Any) -> None:
    """Runs the backward pass, and raises a handler's own exception.

    Viaduct's group runs Python inside that pass. So a handler can run there too, and PyTorch then
    makes a RuntimeError of its sys.exit().
    """
    count = len(_raised)
    try:
        original(*arguments, **keywords)
    except RuntimeError:
        if len(_raised) == count:
            raise
    if len(_raised) > count:
        raise _raised[-1]


def _plain(handler: Any) -> Any:
    return handler.handler if isinstance(handler, _Watched) else handler


def _signal(original: Original, signalnum: int, handler: Any) -> Any:
    return _plain(original(signalnum, _Watched(handler) if callable(handler) else handler))


@contextlib.contextmanager
def deferred() -> Iterator[None]:
    """Turns SIGTERM into a request for a save. Slurm and systemd send it to every process."""
    pid, name = os.getpid(), channel.own_name()

    def on_term(number: int, _frame: object) -> None:
        if os.getpid() == pid and not time_limit.is_over(words.own(), name):
            words.own()[words.WANTS_END] = 1
        else:
            _set_handler(number, before if before and os.getpid() == pid else signal.SIG_DFL)
            signal.raise_signal(number)

    before = _set_handler(signal.SIGTERM, on_term)
    try:
        yield
    finally:
        _set_handler(signal.SIGTERM, before or signal.SIG_DFL)


def _protect_loader(original: Callable[[], None]) -> None:
    """Lets only its rank end a loader process, because the rank needs batches until it saves."""
    import multiprocessing

    from ... import library
    original()
    if parent := multiprocessing.parent_process():
        with contextlib.suppress(ImportError, OSError):
            library.load().viaduct_helper_of(parent.pid)


def install() -> None:
    signals.install()
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:   # a program may catch that
        _set_handler(signal.SIGINT, _Watched(signal.default_int_handler))
    patches.wrap("signal:signal", _signal)
    patches.wrap("torch.autograd:backward", _backward)
    patches.wrap("signal:getsignal", lambda original, signalnum: _plain(original(signalnum)))
    patches.wrap("torch.utils.data._utils.signal_handling:_set_worker_signal_handlers",
                 _protect_loader, optional=True)
