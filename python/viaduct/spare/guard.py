"""Notices when a forked rank changes a variable that the spare process has read too early.

The spare imports PyTorch's compiler, which a fresh interpreter imports with its first optimizer.
Until the script imports it too, such a change would have no effect, although it should.

If the script or a module beside it names one of those variables, the spare leaves that import to
the ranks. At a change by other code, the rank starts again in a fresh interpreter, and so do all
later ranks of that node.
"""
from __future__ import annotations

import os
import posix
import sys
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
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


class _Hidden(MetaPathFinder, Loader):
    """Hands out a module that is already loaded."""

    def __init__(self, module: ModuleType) -> None:
        self._module, self._spec = module, module.__spec__

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        return ModuleSpec(fullname, self) if fullname == self._module.__name__ else None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return self._module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._spec
        sys.meta_path = [finder for finder in sys.meta_path if finder is not self]
        release()


def release_at_import(name: str) -> None:
    """Hides this module of a package, so that the script's own import of it ends the watch."""
    package, _, member = name.rpartition(".")
    delattr(sys.modules[package], member)
    sys.meta_path.insert(0, _Hidden(sys.modules.pop(name)))
