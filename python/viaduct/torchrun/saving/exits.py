"""Tells the parent the exit code of the rank's own process, which a shell script may hide.

For example, `torchrun train.py | tee log` ends with code 0 after any error. No torch.

After a restart from a save, code 1 is no failure if the process had no exception, no failed child
and no PyTorch. That is how a shell's condition says no, and a script may find its training
finished. A new run has no such training.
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

from ... import ending, patches
from ...imports import after_import
from .. import channel
from . import time_limit, words
from .words import EARLIER_CODE, ENDED_CODE, ENDED_PID, PLAIN_PID, RANK_PID, TORCH_PID

before_exit: list[Callable[[], None]] = []      # judge the files that this process leaves
_after_error: list[bool] = []       # not empty if sys.exit() has reported an error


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
    return (0 if words.says_no(own) else own[ENDED_CODE]) or own[EARLIER_CODE]


def _is_command(folder: str) -> bool:
    """Returns whether no other Python process of this rank runs. The lock ends with this one."""
    lock = os.open(Path(folder, "command"), os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        os.lockf(lock, os.F_TLOCK, 0)
    except OSError:
        os.close(lock)
        return False
    return True


def _stepping_pid() -> int:
    with contextlib.suppress(OSError):      # a sandbox may hide the parent's folder
        return channel.stepping_pid()
    return 0


def is_rank() -> bool:
    return channel.is_own(_stepping_pid() or words.own()[RANK_PID])


def _may_train(pid: int) -> None:
    """Lets the end of a command that imports PyTorch count, until a process has made a step."""
    own = words.own()
    if pid != os.getpid() or _stepping_pid():
        return
    if not own[RANK_PID]:
        own[TORCH_PID] = channel.own_name()
    elif own[ENDED_PID] == own[RANK_PID] and not own[ENDED_CODE]:   # that one has only prepared
        begin()


def _note(code: int) -> bool:
    """Notes this process's end, unless another one is the rank. Returns whether it has done so."""
    own = words.own()
    if (rank := channel.stepping_pid() or own[RANK_PID]) and not channel.is_own(rank):
        return False
    own[EARLIER_CODE] = _earlier_code()
    if channel.is_own(own[TORCH_PID]):
        own[TORCH_PID] = 0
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
    # A run without a save has no training that a condition could find finished.
    return bool("torch" in sys.modules or _after_error or not channel.steps()
                or own[RANK_PID] or channel.stepping_pid()
                or (own[ENDED_PID] != ended_pid and own[ENDED_CODE]))


def _exit(original: Callable[..., None], *arguments: object) -> None:
    """Notes if sys.exit() reports an error. Hydra, for one, catches each one and exits with 1."""
    has_message = any(not isinstance(each, int) and each is not None for each in arguments)
    _after_error[:] = [True] * (has_message or sys.exc_info()[0] is not None)
    original(*arguments)


def _library() -> Any:
    """Loads libviaduct, or else the preloaded library, which an image too old for it still has."""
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
        if error is not None and channel.is_over():
            ending.exit_now(code)   # all ranks wait, and Python needs seconds to free its modules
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
        if _is_command(folder):
            pid = os.getpid()
            after_import("torch", lambda _: _may_train(pid))
    patches.wrap("os:_exit", _exit_at_once)
    patches.wrap("sys:exit", _exit)
