"""Finds other runs of this user that write into the same folder, as the runs of a sweep do.

Each site leaves a small file in ~/.local/state/viaduct/folders, because the program would see one
in its folder. That file leads to the paths that the site's ranks have written.
"""
from __future__ import annotations

import contextlib
import fcntl
import json
import os
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from ..files import cached, entries
from . import journal

FORGOTTEN_S = 86400     # a sign whose run is gone is deleted after so long
CLAIMS_BYTES_MAX = 1 << 27
CLAIM_S = 0.2           # a parent notes its program's writes so often


class Neighbour(NamedTuple):
    run: str
    root: Path
    claims: Path
    is_running: bool


def _signs() -> Path:
    return Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state"),
                "viaduct", "folders")


def _claimed(root: Path, files: Iterable[Path]) -> set[Path]:
    """Returns the paths in these files of claims, and the folders above them."""
    found = set()
    for file in files:
        with contextlib.suppress(OSError), open(file, "rb") as lines:
            paths = set(map(os.fsdecode, lines.read(CLAIMS_BYTES_MAX).split(b"\0")[:-1]))
            found |= {each for path in filter(entries.is_path, paths)
                      for each in (path, *entries.ancestors(path))}
    return {root / path for path in found}


def has_had(root: Path, site: str, paths: Iterable[str]) -> bool:
    """Returns whether that site of this run has written or received one of these paths."""
    cached.refresh(claims := journal.home_of(site) / journal.CLAIMS)
    return not _claimed(root, claims.glob("*")).isdisjoint(Path(path).resolve() for path in paths)


def _changed_s(claims: Path) -> float:
    with contextlib.suppress(OSError):
        return max((file.stat().st_mtime for file in claims.glob("*")), default=0.0)
    return 0.0


class Neighbours:
    """Without a home folder that can be written, it finds none."""

    def __init__(self, root: Path, site: str) -> None:
        self._root, self._run = root, str(Path(os.environ["VIADUCT_RUN"]).resolve())
        self._claims = journal.home_of(site) / journal.CLAIMS
        self._sign = -1
        began = self._claims.with_name("began")
        with contextlib.suppress(OSError):
            began.parent.mkdir(parents=True, exist_ok=True)
            if not began.exists():
                began.touch()
            self._began_s = began.stat().st_mtime
            _signs().mkdir(0o700, parents=True, exist_ok=True)
            self._sign = os.open(_signs() / entries.hash_of([self._run, site]),
                                 os.O_RDWR | os.O_CREAT | os.O_TRUNC, 0o600)
            os.write(self._sign, json.dumps([self._run, str(root), str(self._claims),
                                             self._job()]).encode())
            fcntl.flock(self._sign, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def _job(self) -> str:
        """The sites of one run share it."""
        return Path(self._run, "state", "job").read_text()

    def _others(self) -> Iterator[Neighbour]:
        for path in _signs().glob("*") if self._sign >= 0 else ():
            with contextlib.suppress(OSError, ValueError, TypeError), open(path, "rb") as sign:
                run, root, claims, job = json.loads(sign.read(1 << 16))
                is_running = _is_locked(sign.fileno())
                if not (is_running or os.path.isdir(run)) and (
                        time.time() - path.stat().st_mtime > FORGOTTEN_S):
                    path.unlink()
                elif job != self._job() and (self._root.is_relative_to(root)
                                             or Path(root).is_relative_to(self._root)):
                    yield Neighbour(run, Path(root), Path(claims), is_running)

    def running(self) -> str:
        """Returns the directory of another run that uses the folder now, or nothing."""
        return next((each.run for each in self._others() if each.is_running), "")

    def last_user(self) -> str:
        """Returns the directory of another run that has used this very folder, or nothing."""
        return next((each.run for each in self._others() if each.root == self._root), "")

    def theirs(self) -> set[str]:
        """Returns what other runs have put into the folder, if they were active during this one."""
        return self._relative({path for each in self._others()
                               if each.is_running or _changed_s(each.claims) >= self._began_s
                               for path in _claimed(each.root, each.claims.glob("*"))
                               if os.path.lexists(path)})

    def latest(self) -> set[str]:
        """Returns what only other runs have written until now. It waits for their last claims."""
        if not self.running():
            return set()
        time.sleep(5 * CLAIM_S)
        return self.theirs() - self.own()

    def own(self) -> set[str]:
        """Returns what this site's ranks have written. What it has received may be another's."""
        return self._relative(_claimed(self._root, self._claims.glob("[0-9]*")))

    def _relative(self, paths: set[Path]) -> set[str]:
        return {str(path.relative_to(self._root)) for path in paths if self._root in path.parents}

    def close(self) -> None:
        sign, self._sign = self._sign, -1
        if sign >= 0:
            os.close(sign)


def _is_locked(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False
