"""Tells which files of a version the program itself has written. No torch.

A tree in the run directory repeats the paths of the folders that hold the version's files. A
process of the program that writes, renames or deletes a file there touches an empty file of the
same path in the tree. So all ranks and later starts see it. A mark counts for no later change.
preload/marks.c adds the writes of native code and of other programs. tools.py guesses the rest.

Programs generate modules under computed names, so their source cannot tell their writes from a
person's. A changed module without a mark comes from the version, or an edit during the start would
reach only some sites.
"""
from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from ...common import fresh

VARIABLE = "VIADUCT_WRITTEN"    # the tree
GRACE_S = 2.0                   # a mark precedes its write
OPENED = "-opened"              # after the path in reading.VARIABLE: see parent/open_marks.py
_MOVED = ".moved"               # the mark of a whole folder lies inside it
SUFFIXES = (".py", ".sh", ".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".gin", ".jsonnet",
            ".jinja")
# By audit event, the places of each changed path and of its folder's descriptor.
_CHANGED = {"os.rename": ((0, 2), (1, 3)), "os.link": ((1, 3),), "os.remove": ((0, 1),)}


class Marks(NamedTuple):
    folder: str = ""
    paths: Sequence[str] = ()       # of the version's files

    def watch(self, paths: Iterable[str]) -> None:
        """Lets the program mark these real paths, and the files beside them."""
        for folder in ("", *set(map(os.path.dirname, paths))) if self.folder else ():
            with contextlib.suppress(OSError):      # then a write gets the notice of an edit
                os.makedirs(self.folder + folder, 0o700, exist_ok=True)

    def has(self, real: str) -> bool:
        """Returns whether the file's last change is the program's."""
        if not self.folder:
            return False
        marks = [fresh.renewed(Path(self.folder + real)),
                 *(Path(f"{self.folder}{above}", _MOVED) for above in Path(real).parents)]
        changed_s = status.st_ctime if (status := _status(real)) else 0
        return any(changed_s <= mark.st_mtime + GRACE_S for mark in map(_status, marks) if mark)

    def touch(self, real: str) -> bool:
        """Marks the file as the program's, and returns whether that path can have a mark."""
        with contextlib.suppress(OSError):
            os.close(os.open(mark := self.folder + real, os.O_RDONLY | os.O_CREAT, 0o600))
            os.utime(mark)
            if (status := _status(real)) and status.st_ctime > os.stat(mark).st_mtime:
                os.utime(mark, (status.st_ctime, status.st_ctime))      # its disk's clock is ahead
            return True
        return False


def of_run(run: str, paths: Sequence[str] = ()) -> Marks:
    """Returns the run's marks. All versions share them, as a program trains on after an `apply`."""
    return Marks(os.path.abspath(f"{run}/state/versions/written"), paths)


def stamp(path: str) -> str:
    with contextlib.suppress(OSError):
        return f"{(status := os.stat(path)).st_mtime_ns} {status.st_size}"
    return "gone"


def _status(path: str | Path) -> os.stat_result | None:
    with contextlib.suppress(OSError):
        # Unlike stat, this passes the cache of NFS.
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            return os.fstat(descriptor)
        finally:
            os.close(descriptor)
    return None


def _real_name(path: Any, at: int) -> str:
    """Returns the real path, but follows no link at its end."""
    given = Path(f"/proc/self/fd/{at}" if at >= 0 else "", os.fsdecode(path))
    return os.path.join(os.path.realpath(given.parent), given.name)


def listen(marks: Marks, links: str) -> None:
    """Marks what this process does from Python, even if it lacks the preloaded library."""
    def audit(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            if arguments[2] & os.O_ACCMODE != os.O_RDONLY and not isinstance(arguments[0], int):
                with contextlib.suppress(OSError, ValueError):
                    real = os.path.realpath(os.fsdecode(arguments[0]))
                    if real.endswith(SUFFIXES) and marks.touch(real):
                        os.symlink(real, f"{links}/{hash(real)}")
        elif event in _CHANGED:
            with contextlib.suppress(OSError, ValueError):
                paths = [_real_name(arguments[i], arguments[at]) for i, at in _CHANGED[event]]
                is_folder = event == "os.rename" and os.path.isdir(paths[0])
                for path in paths:
                    if is_folder or path.endswith(SUFFIXES):
                        marks.touch(f"{path}/{_MOVED}" if is_folder else path)

    sys.addaudithook(audit)
