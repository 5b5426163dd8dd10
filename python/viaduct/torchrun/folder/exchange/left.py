"""Remembers how a site has left its folder, so that the next start knows what the user has deleted.

An orderly end needs no room on the disk, unless the folder then lacks files of the newest copy.

After a kill of the parent, only the deletions that a cut has followed are known.
"""
from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ..files import cached, disk, entries
from ..files.entries import Listing
from ..saves.resume import Save
from . import journal

RECORD, LACKS, RUNNING, UNARRIVED = "left", "left-without", "left-running", "left-unarrived"
OWED = "left-owed"      # the newest save, while the site holds no copy of it


class Record(NamedTuple):
    root: str
    inode: int      # of the folder, because another node may have another one at that path
    generation: int
    copy: str       # the id of the site's newest copy
    deleted: list[str]      # its paths whose deletion a step of all ranks has followed


class Missing(NamedTuple):
    """Sorts the paths of a copy that a site's folder once had, and now lacks."""

    deleted: set[str]
    doubtful: set[str]      # a kill may have interrupted the program, which was replacing them


class Left:
    def __init__(self, site: str) -> None:
        self._home = journal.home_of(site)
        self._record: Record | None = None
        self._root: Path | None = None

    def recall(self, root: Path) -> tuple[Record | None, bool]:
        """Returns the record of the start before, and whether that has used the same folder."""
        row = journal.load(self._home / RECORD)
        record = Record(*row) if row else None
        return record, bool(record and record[:2] == (
            str(root), disk.look(root, entries.ROOT, True).inode))

    def missing(self, record: Record, had: Listing, found: Listing) -> Missing:
        """Sorts the lost paths. had: the files of the record's copy. found: those of the folder."""
        cached.refresh(self._home)
        absent = had.keys() - found.keys()
        if (self._home / RUNNING).exists():
            return Missing(absent & set(record.deleted), absent - set(record.deleted))
        return Missing(absent - set(journal.load(self._home / LACKS, [])), set())

    def begin(self, root: Path, generation: int, copy: str, deleted: Iterable[str]) -> None:
        """Notes that the folder has all other files of that copy, and that the program starts."""
        self._home.mkdir(parents=True, exist_ok=True)
        (self._home / RUNNING).touch()
        for name in LACKS, UNARRIVED:
            (self._home / name).unlink(missing_ok=True)
        self._root = root
        self._store(Record(str(root), 0, generation, copy, sorted(deleted)))

    def _store(self, record: Record) -> None:
        self._record = record._replace(inode=disk.look(Path(record.root), entries.ROOT).inode)
        journal.store(self._home / RECORD, self._record)

    def note_copy(self, label: Mapping[str, Any]) -> None:
        if self._record:
            self._store(self._record._replace(copy=label["id"], deleted=[]))

    def note_owed(self, save: Save | None) -> None:
        if save:
            journal.store(self._home / OWED, save)
        else:
            (self._home / OWED).unlink(missing_ok=True)

    def owed(self) -> Save | None:
        """Returns the save of which this site had no whole copy, when its last start ended."""
        row = journal.load(self._home / OWED)
        return Save(*row) if row else None

    def note_deleted(self, paths: Iterable[str]) -> None:
        if self._record and (deleted := sorted(paths)) != self._record.deleted:
            self._store(self._record._replace(deleted=deleted))

    def note_unarrived(self, paths: Iterable[str]) -> None:
        """Notes which of these files of other sites the folder lacks, for `--from`."""
        with contextlib.suppress(OSError):
            if not (root := self._root):    # `--from` still needs the list of the start before
                return
            if lacks := sorted(path for path in paths if not disk.look(root, path).has_bytes):
                journal.store(self._home / UNARRIVED, lacks)
            else:
                (self._home / UNARRIVED).unlink(missing_ok=True)

    def add_unarrived(self, paths: list[str]) -> None:
        """Notes the paths of placeholders that a kill has left, which the program may rename."""
        with contextlib.suppress(OSError):
            if paths:
                known = journal.load(self._home / UNARRIVED, [])
                journal.store(self._home / UNARRIVED, sorted({*known, *paths}))

    def close(self, copy: str, listing: Listing) -> None:
        """Notes an orderly end, after the placeholders are gone. listing: of the newest copy."""
        record, self._record = self._record, None
        with contextlib.suppress(OSError):      # the next start is then in doubt
            if record and record.copy == copy:
                found = disk.scan(Path(record.root))
                if lacks := sorted(listing.keys() - found.keys() - set(record.deleted)):
                    journal.store(self._home / LACKS, lacks)
                os.unlink(self._home / RUNNING)
