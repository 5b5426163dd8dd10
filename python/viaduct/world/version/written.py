"""Tells which files of a version the program itself has written. No torch.

A tree in the run directory repeats the paths of the folders that hold the version's files. A
process of the program that writes, renames or deletes a file there touches an empty file of the
same path in the tree. So all ranks and later starts see it. preload/marks.c does that.
"""
from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from ...common import fresh

VARIABLE = "VIADUCT_WRITTEN"    # the tree
_MOVED = ".moved"               # the mark of a whole folder lies inside it
_SUFFIXES = (".py", ".sh", ".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".gin", ".jsonnet",
             ".jinja")
# By audit event, the places of each changed path and of its folder's descriptor.
_CHANGED = {"os.rename": ((0, 2), (1, 3)), "os.link": ((1, 3),), "os.remove": ((0, 1),)}


class Marks(NamedTuple):
    folder: str = ""
    since_ns: int = 0       # the version holds what the program wrote before

    def watch(self, paths: Iterable[str]) -> None:
        """Lets the program mark these real paths, and the files beside them."""
        for folder in ("", *set(map(os.path.dirname, paths))) if self.folder else ():
            with contextlib.suppress(OSError):      # then a write gets the notice of an edit
                os.makedirs(self.folder + folder, 0o700, exist_ok=True)

    def has(self, real: str) -> bool:
        if not self.folder:
            return False
        marks = [fresh.renewed(Path(self.folder + real)),
                 *(Path(f"{self.folder}{above}", _MOVED) for above in Path(real).parents)]
        return any(map(self._is_new, marks))

    def _is_new(self, mark: Path) -> bool:
        with contextlib.suppress(OSError):
            descriptor = os.open(mark, os.O_RDONLY)     # unlike stat, it passes the cache of NFS
            try:
                return os.fstat(descriptor).st_mtime_ns >= self.since_ns
            finally:
                os.close(descriptor)
        return False


def of_version(version: str) -> Marks:
    """One tree serves all versions, because a program trains on after an `apply` has taken one."""
    try:
        return Marks(os.path.abspath(f"{version}/../written"),
                     os.stat(f"{version}/state/script").st_mtime_ns)
    except OSError:
        return Marks()


def _touch(mark: str) -> None:
    with contextlib.suppress(OSError):
        os.close(os.open(mark, os.O_RDONLY | os.O_CREAT, 0o600))
        os.utime(mark)


def _real_name(path: Any, at: int) -> str:
    """Follows no link at the end."""
    given = Path(f"/proc/self/fd/{at}" if at >= 0 else "", os.fsdecode(path))
    return os.path.join(os.path.realpath(given.parent), given.name)


def listen(folder: str) -> None:
    """Marks what this process does from Python, if a shell script has dropped the library."""
    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            if arguments[2] & os.O_ACCMODE != os.O_RDONLY and not isinstance(arguments[0], int):
                with contextlib.suppress(OSError, ValueError):
                    mark([os.path.realpath(os.fsdecode(arguments[0]))], False)
        elif event in _CHANGED:
            with contextlib.suppress(OSError, ValueError):
                paths = [_real_name(arguments[i], arguments[at]) for i, at in _CHANGED[event]]
                mark(paths, event == "os.rename" and os.path.isdir(paths[0]))

    def mark(paths: Iterable[str], is_folder: bool) -> None:
        for path in paths:
            if is_folder:
                _touch(f"{folder}{path}/{_MOVED}")
            elif path.endswith(_SUFFIXES):
                _touch(folder + path)

    with contextlib.suppress(ImportError, OSError):
        import ctypes
        if hasattr(ctypes.CDLL(None), "viaduct_folder_preloaded"):
            return
    sys.addaudithook(audit)
