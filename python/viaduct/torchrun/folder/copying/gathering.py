"""Gives all sites the contents of a set of files. The sites make the same calls in lockstep."""
from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Callable

from ....errors import ViaductError
from ..contents.catalog import COPY, decode_pieces
from ..contents.supply import Supply
from ..files import disk, stored, union
from ..files.entries import FILE, LOG, Entry, Key, Listing
from ..files.union import Claims

POLL_S = 0.2
DAMAGED = "a file of checkpoint.folder was damaged on its way here"


class Overwritten(Exception):
    """Reports that the program has changed a file of the save before it was copied.

    All sites raise it.
    """


class Ending(Exception):
    """Reports that a site's copier has been told to end. All sites raise it."""


class Gatherer:
    def __init__(self, root: Path, supply: Supply) -> None:
        self._root, self.supply = root, supply
        self._sites, self._catalog = supply.sites, supply.catalog
        self._offered: dict[str, tuple[Entry, Entry]] = {}      # by path: on the disk, and offered
        self.ending = threading.Event()

    def offer(self, found: Listing) -> Listing:
        """Names the contents of these files of the own disk. A log that changes may be left out."""
        before, self._offered = self._offered, {}
        lent: dict[Entry, Entry] = {}       # hard links get one entry
        for path, entry in found.items():
            if path in before and before[path][0] == entry and (
                    self._catalog.has(before[path][1].key)):
                self._offered[path] = before[path]
                continue
            with contextlib.suppress(*[disk.Changed] * (entry.kind == LOG)):
                self._offered[path] = entry, self._offer(path, entry, lent)
        return {path: each[1] for path, each in self._offered.items()}

    def _offer(self, path: str, entry: Entry, lent: dict[Entry, Entry]) -> Entry:
        if not entry.has_bytes or entry.content:
            return entry
        if entry.size_bytes >= stored.SMALL_BYTES:
            if not entry.inode or entry not in lent:
                lent[entry] = self.supply.stager.lend(self._root / path, entry)
            return lent[entry]
        is_report = entry.kind == LOG and path.endswith(".json")
        data = disk.whole_json(self._root, path) if is_report else None
        piece = self._catalog.add([data] if data else disk.read(self._root / path, entry),
                                  entry.size_bytes)
        return entry._replace(content=piece.sha256, size_bytes=piece.size_bytes)

    @contextlib.contextmanager
    def holding(self, keys: Iterable[Key]) -> Iterator[None]:
        """Keeps these contents, whatever the program does to its files."""
        held = list(keys)
        self._catalog.need(held, COPY, 1)
        try:
            yield
        finally:
            self._catalog.need(held, COPY, -1)

    def until(self, is_done: Callable[[], bool]) -> None:
        """Waits until is_done() is true at all sites."""
        while True:
            self.supply.wires.check()
            told = self._sites.share([is_done(), self.ending.is_set()])
            if all(each[0] for each in told):
                return
            if any(each[1] for each in told):
                raise Ending

    def _all_of(self, keys: Iterable[Key], test: Callable[[Key], bool]) -> Callable[[], bool]:
        """Makes a function that waits a little until all keys pass the test."""
        left = list(keys)

        def is_done() -> bool:
            while left and test(left[-1]):
                left.pop()
            return not left

        def wait() -> bool:
            if not is_done():
                with self._catalog.changed:
                    self._catalog.changed.wait_for(lambda: test(left[-1]), POLL_S)
            return is_done()
        return wait

    def await_staged(self, keys: Iterable[Key]) -> None:
        self.until(self._all_of(keys, lambda key: not self._catalog.item(key).loan))

    def locate(self, files: Mapping[Key, Entry]) -> set[Key]:
        """Finds a site that has each content in its pool. Returns those that no site has."""
        self.supply.pool.drop_damaged()
        self.await_staged(files)
        if lost := self._ask_around(files):
            self._read_again([files[key] for key in lost])
            return self._ask_around(lost)
        return lost

    def _ask_around(self, keys: Iterable[Key]) -> set[Key]:
        catalog = self._catalog
        own = {key for key in keys if not catalog.has(key)}
        lacking = {key for each in self._sites.share(list(own)) for key in each}
        if not lacking:
            return lacking
        offers = self._sites.share([(key, catalog.pieces(key)) for key in lacking - own])
        with catalog.changed:   # the transfer is to begin with the most urgent of them all
            for rank, offer in zip(self._sites.ranks, offers):
                for key, rows in offer:
                    if key in own and key in lacking:
                        catalog.learn(key, decode_pieces(rows), rank)
                    lacking.discard(key)
        return lacking

    def _read_again(self, files: list[Entry]) -> None:
        """Takes from the folder what a kill or a damage has taken from the pool."""
        catalog = self._catalog
        if not (known := [each for each in files if each.content or catalog.pieces(each.key)]):
            return
        sought = {}
        for entry in known:
            pieces = catalog.pieces(entry.key) or [stored.Piece(entry.content, entry.size_bytes)]
            catalog.learn(entry.key, pieces)
            sought[entry.size_bytes, entry.mtime_ns // 10 ** 9] = pieces
        for path, found in disk.scan(self._root).items():
            offset, alike = 0, (found.size_bytes, found.mtime_ns // 10 ** 9)
            with contextlib.suppress(disk.Changed):
                for _, size_bytes in sought.get(alike, []) if found.has_bytes else ():
                    chunks = disk.read(self._root / path, found, offset, size_bytes)
                    catalog.pool.release([catalog.pool.add(chunks, size_bytes).sha256])
                    offset += size_bytes

    def resolve(self, claims: Claims, extras: Iterable[str] = ()) -> Listing:
        """Returns the files of one shared disk, whose contents are then on their way."""
        files = {entry.key: entry for versions in claims.values() for entry in versions.values()
                 if entry.has_bytes}
        lost = self.locate({**{each: Entry(FILE) for each in extras}, **files})
        if lost - files.keys():
            raise Overwritten("the state of the local steps")
        whole = dict(claims)
        for path, versions in claims.items():
            if gone := [each for each in versions.values() if each.has_bytes and each.key in lost]:
                if any(each.kind != LOG for each in gone):
                    raise Overwritten(path)
                del whole[path]
        for path, versions in whole.items():
            if len(versions) > 1:
                union.check(path, {tag: self._catalog.hashed(entry)
                                   for tag, entry in versions.items()}, self._sites.names)
        return union.resolve(whole)

    def fetch(self, keys: Iterable[Key], then: Callable[[], None] = lambda: None,
              meanwhile: Callable[[], None] = lambda: None) -> None:
        """Waits until all sites have these contents. Calls `then` as soon as this site has them."""
        def is_here(key: Key) -> bool:
            if self._catalog.is_lost(key):
                raise ViaductError(DAMAGED)
            return self._catalog.has(key)

        have_arrived, due = self._all_of(keys, is_here), [then]

        def is_done() -> bool:
            if due and have_arrived():
                due.pop()()
            meanwhile()
            return not due
        self.until(is_done)


def keys_in(claims: Claims) -> list[Key]:
    return [entry.key for versions in claims.values() for entry in versions.values()
            if entry.has_bytes]
