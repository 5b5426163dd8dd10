"""Tells the parent the exit code of the rank's own process, which a shell script may hide.

For example, `torchrun train.py | tee log` ends with code 0 after any error. No torch.
"""
from __future__ import annotations

import atexit
import contextlib
import os
import signal
import sys
import threading
from typing import Any, Callable

from ... import patches
from .. import channel
from . import words
from .words import RANK_CODE, RANK_PID

Original = Callable[..., Any]

_asked = [0, 0]     # the code of the last sys.exit(), and the step in which it was called


def begin() -> None:
    """Notes that this process is the rank. Only a signal can end it without a further note."""
    words.own()[RANK_PID], words.own()[RANK_CODE] = os.getpid(), 128 + signal.SIGKILL


def _note(code: int) -> None:
    with contextlib.suppress(FileNotFoundError):    # this process has outlived the parent
        if words.own()[RANK_PID] == os.getpid() or channel.is_stepping():
            words.own()[RANK_PID], words.own()[RANK_CODE] = os.getpid(), code & 255


def _exit(original: Original, code: object = None) -> None:
    if threading.current_thread() is threading.main_thread():
        with contextlib.suppress(FileNotFoundError):
            _asked[:] = code if isinstance(code, int) else code is not None, channel.steps()
    original(code)


def _exit_at_once(original: Original, status: int) -> None:
    _note(status)
    original(status)


def _at_exit() -> None:
    with contextlib.suppress(FileNotFoundError):
        # A step after sys.exit() shows that the program has caught it.
        _note(1 if hasattr(sys, "last_value") else _asked[0] * (_asked[1] == channel.steps()))


def install() -> None:
    atexit.register(_at_exit)
    for name in "sys:exit", "builtins:exit", "builtins:quit":
        patches.wrap(name, _exit, optional=True)
    patches.wrap("os:_exit", _exit_at_once)
