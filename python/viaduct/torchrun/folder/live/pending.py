"""Keeps the changes of other sites out of the folder until their contents have arrived.

A job beside the training then finds no placeholder, and no marker before its save. The ranks must
see all names after a call, so the preloaded library reports when the program looks into the folder.

Any look shows all names, unless it concerns a log, because a link or a listing may lead to a
pending name. A look does not wait for the contents. Ranks list the folder and write their own
shards after a barrier, and would then stall for the transfer.

New lines of a log are not held back, nor is a change of a file that is open here. A process with a
descriptor makes no call that the library could report. A grown log also gets its new name at once.
If its old or its new name would have to wait, as in a new folder, all names are shown.
"""
from __future__ import annotations

import contextlib
import itertools
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from ..contents.catalog import FOLDER
from ..exchange import journal, left
from ..files import entries, placing, union
from ..files.entries import ABSENT, DIR, LINK, ROOT, SOCKET, Entry, Key
from ..files.ledger import Batch, Put
from .parts import SMALL_BYTES, Parts

FILE = f"{left.UNARRIVED}-pending"     # for `--from`: the files that a kill keeps from arriving


class Change(NamedTuple):
    put: Put
    has_source: bool    # the file that gets this name was here when the change came
    batch: Batch


class Pending:
    """Holds the changes that wait. Only write() may be called without the keeper's lock."""

    def __init__(self, parts: Parts) -> None:
        self._parts, self._catalog, self._mirror = parts, parts.supply.catalog, parts.mirror
        self.changes: dict[str, Change] = {}    # the last of each path, in the order of the batches
        self._files: dict[tuple[str, Key], Path] = {}       # large ones, outside the folder
        self._hides_link = False
        parts.journal.folder.with_name(FILE).unlink(missing_ok=True)

    def _has_placeholders(self) -> bool:
        """Returns whether contents of placeholders are on their way.

        A site fetches old saves last, and never a version that a pending change replaces.
        """
        return any(key not in self._catalog.deferred and not self._catalog.is_lost(key)
                   and any(self._catalog.item(key).needs)
                   for key in (each.entry.key for each in self._parts.arrivals.needed()))

    def may_hold(self, batch: Batch, growing: Collection[str]) -> bool:
        """Returns whether a batch may wait. growing: the logs whose new lines are waiting.

        The folder itself never waits, because the library reports looks only into one that exists.
        """
        root = next((put.entry for put in batch.puts if put.path == ROOT),
                    self._mirror.get(ROOT).found)
        changed, sources = {put.path for put in batch.puts}, [put.source for put in batch.puts]
        if any(sources.count(path) + (path not in changed) > 1 for path in growing):
            return False    # waiting lines follow a rename, but would miss a further name
        waiting = {put.path for put in batch.puts if self._waits(put)}
        if any(name != growth.path and (name in waiting or name in self.changes)
               for growth in batch.growths for name in self._mirror.links(growth.path)):
            return False    # the lines would also reach a name that their file has lost
        return root.kind == DIR and not self._parts.needs_whole_files and not any(
            (self._moves_lines(put) and waiting & {put.path, put.source})
            or (put.path in waiting and self._meets_program(put)) for put in batch.puts)

    def _moves_lines(self, put: Put) -> bool:
        """Returns whether a grown log gets a new name. Only its old file has the added lines."""
        return put.source not in ("", put.path) and self._mirror.get(put.source).has_grown

    def _meets_program(self, put: Put) -> bool:
        """Returns whether the program has a file open or just wrote it, so need not look for it."""
        versions = self._parts.replica.ledger.claims.get(put.path, {})
        is_open = put.path in self._parts.held or bool(self._parts.opened & {put.path, put.source})
        return is_open or (put.entry.has_bytes and bool(versions.keys() - put.replaces))

    def _waits(self, put: Put) -> bool:
        """Returns whether a change waits. A grown log's does only if one of its names waits."""
        parent = entries.parent_of(put.path)
        return put.path != ROOT and (
            put.is_state or put.path in self.changes or parent in self.changes
            or put.source in self.changes
            or (put.source not in ("", put.path) and not self._moves_lines(put))
            or (parent != ROOT and self._mirror.get(parent).found.kind != DIR))

    def add(self, batch: Batch, sources: Collection[str]) -> None:
        """Takes the changes of a batch that the ledger has, if anything is on its way."""
        puts = list(filter(self._waits, batch.puts))
        if not (puts and (self.changes or self._has_placeholders() or any(
                self._lacks(put.path, put.entry) for put in puts if put.path not in sources))):
            return
        for put in puts:
            before, change = self.changes.get(put.path), Change(put, put.path in sources, batch)
            if before and min(before.put.entry.size_bytes, put.entry.size_bytes) > SMALL_BYTES:
                change = change._replace(batch=before.batch)    # its marker goes on waiting for it
            else:
                self.changes.pop(put.path, None)
            self.changes[put.path] = change
            self._hides_link |= self._mirror.get(put.path).found.kind == LINK
        self._note()

    def _note(self) -> None:
        journal.store(self._parts.journal.folder.with_name(FILE),
                      [path for path, each in self.changes.items() if each.put.entry.has_bytes])

    def concerns(self, inode: int) -> bool:
        """Returns whether a look at that file or folder could miss a change."""
        paths = self._mirror.names(inode)
        return self._hides_link or not paths or not all(
            self._parts.roles.is_log(path) and path not in self.changes for path in paths)

    # ---- the contents ----
    def _wanted(self, path: str) -> Entry:
        versions = self._parts.replica.ledger.claims.get(path)
        return versions[union.winner(versions)] if versions else ABSENT

    def _lacks(self, path: str, entry: Entry) -> bool:
        if not entry.has_bytes or (path, entry.key) in self._files or any(
                self._mirror.get(name).found.kind != SOCKET and self._mirror.get(name).entry.equals(
                    entry) for name in self._mirror.showing(entry.inode)):
            return False
        return not self._catalog.is_lost(entry.key) and (
            entry.size_bytes > SMALL_BYTES or not self._catalog.has(entry.key))

    def unwritten(self) -> list[tuple[str, Key]]:
        """Returns the large files whose contents are in the pool, and drops outdated ones."""
        for path, key in list(self._files):
            if path not in self.changes or self._wanted(path).key != key:
                self._files.pop((path, key)).unlink(missing_ok=True)
        return [(path, entry.key) for path, change in self.changes.items()
                if change.put.entry.size_bytes > SMALL_BYTES
                and self._lacks(path, entry := self._wanted(path)) and self._catalog.has(entry.key)]

    def write(self, path: str, key: Key) -> None:
        """Copies a content out of the pool, which may take long."""
        self._catalog.need([key], FOLDER, 1)
        if self._catalog.has(key):
            placing.write(made := self._parts.supply.scratch.new_path(), self._catalog.read(key))
            self._files[path, key] = made
        self._catalog.need([key], FOLDER, -1)

    def move_file(self, path: str, key: Key, to: Path) -> bool:
        """Moves what write() has made, and returns whether there was such a file."""
        with contextlib.suppress(KeyError):
            self._files.pop((path, key)).rename(to)
            return True
        return False

    def is_due(self) -> bool:
        """Returns whether the first batch may appear."""
        return bool(self.changes) and not self._has_placeholders() and not any(
            self._lacks(each.put.path, self._wanted(each.put.path))
            for each in reversed(self._first()))

    def _first(self) -> list[Change]:
        first = next(iter(self.changes.values())).batch
        return list(itertools.takewhile(lambda each: each.batch is first, self.changes.values()))

    def take(self, is_forced: bool) -> Iterator[list[Change]]:
        """Gives the changes of each batch that is due. The caller shows them."""
        count = len(self.changes)
        while self.changes and (is_forced or self.is_due()):
            yield [self.changes.pop(each.put.path) for each in self._first()]
        self._hides_link &= bool(self.changes)
        if len(self.changes) != count:
            self._note()
