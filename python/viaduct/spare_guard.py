"""Notices when a forked rank changes a variable that the spare process has read too early.

The spare imports PyTorch's compiler, which a fresh interpreter imports with its first optimizer.
Until the script joins, such a change would therefore have no effect, although it should.
"""
from __future__ import annotations

import os
import posix
from typing import Any, Callable

_withheld: dict[str, str] = {}


def watch(read: set[str], written: dict[str, str], on_change: Callable[[str], None]) -> None:
    """Calls on_change(name) before a variable of `read` changes in this process.

    `written` are variables that the early import set. They are hidden until release(), because a
    script's setdefault() would otherwise do nothing.
    """
    rank = os.getpid()

    def check(name: Any, value: str | None) -> None:
        text = os.fsdecode(name)
        if text in read and os.getpid() == rank and value not in (os.environ.get(text),
                                                                  written.get(text, ())):
            on_change(text)

    def putenv(name: Any, value: Any, /) -> None:
        check(name, os.fsdecode(value))
        posix.putenv(name, value)

    def unsetenv(name: Any, /) -> None:
        check(name, None)
        posix.unsetenv(name)

    _withheld.update(written)
    os.putenv, os.unsetenv = putenv, unsetenv  # os.environ calls these


def release() -> None:
    """Ends the watch. Does nothing in a process that was not forked."""
    if getattr(os.putenv, "__module__", None) == __name__:
        os.putenv, os.unsetenv = posix.putenv, posix.unsetenv
    while _withheld:
        os.environ.setdefault(*_withheld.popitem())
