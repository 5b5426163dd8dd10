"""Keeps other runs out of a folder, and out of the folders inside it and around it.

Each site has a **sign**: a hidden file above its folder, whose time it renews while it runs. That
needs no lock and no common clock, so it works on any network disk, and a kill blocks nobody.
A sign is empty until its run has found the folder free. It stays until the run has completed.

The sign's name has hashes of the run, the site and the folder's path. So the sites of one run may
share a folder, and other users can compare folders without reading the file. The sign lies outside
the folder, because programs delete that, or refuse one that is not empty.
"""
from __future__ import annotations

import contextlib
import errno
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

from ....errors import ViaductError
from ..files import disk, entries, names
from . import journal
from .wires import Wires

PREFIX = names.OURS + "run-"    # then hashes of the run, the site, and each name down to the folder
BEAT_S, POLL_S = 1.0, 0.1
PATIENCE_S = 8.0    # a run is not live if it has not renewed its sign for so long
NAMES_MAX = 24
RECORD = "signs"


def _hashes(folder: Path, home: Path) -> list[str]:
    return [entries.hash_of(name)[:8] for name in folder.relative_to(home).parts][:NAMES_MAX]


def _words(sign: Path) -> list[str]:
    return sign.name.removeprefix(PREFIX).split("-")


def _signs_in(folder: Path) -> list[Path]:
    with contextlib.suppress(OSError):
        return [folder / name for name in os.listdir(folder) if name.startswith(PREFIX)]
    return []


def _signs_of(root: Path) -> Iterator[Path]:
    """Yields the signs of all folders that overlap with this one."""
    for home in root.parents:
        own = _hashes(root, home)
        yield from (sign for sign in _signs_in(home)
                    if all(map(str.__eq__, own, _words(sign)[2:])))
    folders, count = [entries.ROOT], 0
    while folders:
        yield from _signs_in(root / folders[-1])
        found = disk.children(root, folders.pop())
        folders += [path for path, is_folder in found if is_folder]
        entries.check_count(count := count + len(found))


def _look(sign: Path) -> tuple[int, int, str]:
    """Returns a sign's time and size, and its run's name. A missing one has the time 0."""
    run = "of another user"
    try:
        with contextlib.suppress(PermissionError):      # only an open makes NFS ask its server
            descriptor = os.open(sign, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
            with open(descriptor, "rb", buffering=0) as file:
                text = os.fsdecode(file.read(entries.PATH_BYTES_MAX) or b"that is just starting")
                run = "".join(filter(str.isprintable, text))
        status = sign.lstat()
    except OSError:
        return 0, 0, run
    return status.st_mtime_ns, status.st_size, run


class Sign:
    def __init__(self, root: Path, site: str) -> None:
        self._root, self._site, self._run = root, site, Path(os.environ["VIADUCT_RUN"]).resolve()
        self._job = entries.hash_of((self._run / "state/job").read_text())[:12]
        self._record = journal.home_of(site) / RECORD
        self._own: Path | None = None
        self._idle: list[Path] = []     # the signs of other runs, which are not live

    @property
    def follows_other_run(self) -> bool:
        return bool(self._idle)

    def hold(self, wires: Wires) -> None:
        """Keeps the folder until the start ends. Raises ViaductError if another live run has it."""
        def beat() -> None:
            while not wires.ended.wait(BEAT_S):
                if not self._renew():   # it was deleted, perhaps while this process was suspended
                    self._take()

        if "VIADUCT_REHEARSAL_LEG" not in os.environ:   # a rehearsal has its own view of the folder
            self._take()
            wires.spawn(beat)

    def _make(self) -> Path | None:
        """Creates the sign.

        It prefers the working folder, because programs delete the folders around their saves.
        """
        root = self._root
        disk_number = disk.nearest_existing(root).stat().st_dev
        for home in *{Path.cwd()} & {*root.parents}, disk.nearest_existing(root.parent), root:
            with contextlib.suppress(OSError):
                if home.stat().st_dev == disk_number:
                    words = self._job, entries.hash_of(self._site)[:6], *_hashes(root, home)
                    (sign := home / (PREFIX + "-".join(words))).touch()
                    return sign
        return None

    def _renew(self) -> bool:
        try:
            if self._own:
                os.utime(self._own)
        except OSError as error:
            return not disk.has_vanished(error) and error.errno != errno.ESTALE
        return True

    def _take(self) -> None:
        self._own = self._make()
        now_ns, has_held, _ = _look(self._own) if self._own else (time.time_ns(), 0, "")
        others = {sign: _look(sign) for sign in _signs_of(self._root)
                  if _words(sign)[0] != self._job}
        began_s = time.monotonic()
        for sign, (before_ns, size_bytes, _) in others.items():
            left_s = PATIENCE_S - max(now_ns - before_ns, 0) / 1e9
            while (size_bytes or not has_held) and time.monotonic() - began_s < left_s:
                self._renew()
                time.sleep(POLL_S)
                if not (seen := _look(sign))[0]:
                    break
                if seen[0] != before_ns:
                    self._refuse(f"another run, {seen[2]}, is using it. Stop that run, or give "
                                 "each run a folder of its own")
        self._idle = list(others)
        with contextlib.suppress(OSError):      # a full disk shows in another place
            if self._own and not has_held:
                self._own.write_bytes(os.fsencode(self._run))

    def _refuse(self, reason: str) -> NoReturn:
        own, self._own = self._own, None
        if own:
            own.unlink(missing_ok=True)
        raise ViaductError(f"checkpoint.folder at site {self._site} is {self._root}, and {reason}")

    def check_files(self) -> None:
        """Refuses to move a file if another run has used the folder since this one's last start."""
        known = journal.load(self._record)
        for sign in self._idle if known else ():
            if _words(sign)[0] not in known[0] and (seen := _look(sign))[1]:
                self._refuse(f"another run, {seen[2]}, has used it since, so its files may be that "
                             "run's. Rename the folder, and resume: this run restores its own "
                             "files from its copy")

    def settle(self) -> None:
        """Removes the signs of the runs before, once the folder has this run's files."""
        left = {self._job}      # a copy of this run gets another ID, and a copy of this sign
        for sign in self._idle:
            try:
                sign.unlink(missing_ok=True)
            except OSError:
                left.add(_words(sign)[0])
        has_followed = self.follows_other_run or journal.load(self._record, [[], False])[1]
        journal.store(self._record, [sorted(left), has_followed])

    def remove(self) -> None:
        """Removes the sign at the run's end, unless an unfinished run has had the folder.

        It also stays at a joined site, where a copy of this run would get the same folder.
        """
        if self._own and not ("VIADUCT_VISITING" in os.environ
                              or journal.load(self._record, [[], False])[1]):
            with contextlib.suppress(OSError):
                self._own.unlink()
