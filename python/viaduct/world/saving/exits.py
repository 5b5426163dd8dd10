"""Tells the parent the exit code of the rank's own process, which a shell script may hide.

For example, `torchrun train.py | tee log` ends with code 0 after any error. No torch.
"""
from __future__ import annotations

import atexit
import contextlib
import functools
import os
import signal
import sys
from pathlib import Path
from typing import Any, Callable

from ... import patches
from .. import channel
from . import time_limit, words
from .words import EARLIER_CODE, ENDED_CODE, ENDED_PID, PLAIN_PID, RANK_PID, SAID_NO

before_exit: list[Callable[[], None]] = []      # judge the files that this process leaves
_after_error: list[bool] = []       # not empty if sys.exit() was called while an error was handled


def begin() -> None:
    """Notes that this process is the rank. Only a signal can end it without a further note."""
    own = words.own()
    if own[RANK_PID] != channel.own_name():
        own[RANK_PID] = channel.own_name()
        time_limit.note()


@functools.cache
def _earlier_code() -> int:
    """Returns the last failure before this process began. It sees those of its children itself."""
    own = words.own()
    if words.says_no(own):
        own[SAID_NO] = 1
        return own[EARLIER_CODE]
    return own[ENDED_CODE] or own[EARLIER_CODE]


def _note(code: int) -> bool:
    """Notes this process's end, unless another one is the rank. Returns whether it has done so."""
    own = words.own()
    if (rank := channel.stepping_pid() or own[RANK_PID]) and not channel.is_own(rank):
        return False
    own[EARLIER_CODE] = _earlier_code()
    own[ENDED_CODE], own[ENDED_PID] = code & 255, channel.own_name()
    for judge in before_exit:
        judge()
    return True


def _exit_at_once(original: Callable[[int], None], status: int) -> None:
    with contextlib.suppress(OSError):      # this process may have outlived the parent
        _note(status)
    original(status)


def _may_be_training(ended_pid: int) -> bool:
    """Returns whether this process could have trained, or passes on the failure of a child."""
    own = words.own()
    # A run that has trained must not complete by mistake, so there any use of PyTorch counts.
    return bool(("torch" in sys.modules and (channel.steps() or _after_error))
                or own[RANK_PID] or channel.stepping_pid()
                or (own[ENDED_PID] != ended_pid and own[ENDED_CODE]))


def _exit(original: Callable[..., None], *arguments: object) -> None:
    """Hydra, for one, catches each exception, and then exits with code 1."""
    _after_error[:] = [True] * (sys.exc_info()[0] is not None)
    original(*arguments)


def _library() -> Any:
    """An image that is too old for libviaduct still has the preloaded library."""
    import ctypes

    from ... import library
    try:
        return library.load()
    except ImportError:
        return ctypes.CDLL(None)


def _at_exit(folder: str, ended_pid: int) -> None:
    """Notes an orderly end. ended_pid: of the last process that had ended when this one began."""
    with contextlib.suppress(OSError, ImportError):
        error = getattr(sys, "last_value", None)
        code = 128 + signal.SIGINT if isinstance(error, KeyboardInterrupt) else error is not None
        if not (code or _may_be_training(ended_pid)):
            words.own()[PLAIN_PID] = channel.own_name()
        if not _note(code):
            return
        if channel.is_stepping() and not before_exit:
            words.note_exit(words.ORDERLY)
        descriptor = os.open(Path(folder, words.FILE), os.O_WRONLY)
        os.lseek(descriptor, words.own().itemsize * ENDED_CODE, os.SEEK_SET)
        try:
            if _library().viaduct_write_exit_code(descriptor):
                raise OSError("this libc has no on_exit")
        except (OSError, AttributeError):   # so `code` stays a guess, which misses a sys.exit(1)
            if channel.is_stepping():
                words.note_exit(words.UNKNOWN)


def install(folder: str) -> None:
    channel.own_name()      # after an exec, this process may be the rank already
    with contextlib.suppress(OSError):
        _earlier_code()
        # Early, so that it follows the program's own.
        atexit.register(_at_exit, folder, words.own()[ENDED_PID])
    patches.wrap("os:_exit", _exit_at_once)
    patches.wrap("sys:exit", _exit)
