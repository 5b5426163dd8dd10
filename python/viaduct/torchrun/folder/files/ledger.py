"""Records the changes that sites make to the folder, and the state to which they lead. No I/O.

A change names the versions that it replaces. So sites that apply the same batches reach the same
state in any order, and versions that two sites have written side by side both remain visible.
"""
from __future__ import annotations

import collections
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from . import entries, union
from .entries import DIR, FILE, GONE, LOG, Entry, Listing, Malformed
from .union import Claims

CLOCKS_KEPT = RENAMES_KEPT = 4096


class Put(NamedTuple):
    """Records that a path gets a new version, or is deleted."""

    path: str
    entry: Entry
    replaces: list[int]
    source: str         # the path that had this file before, as with a rename or a hard link
    is_state: bool      # it concerns more than a log


class Growth(NamedTuple):
    """Records that a log gets further bytes."""

    path: str
    inode: int          # of its version
    offset: int
    is_append: bool     # the writer has used O_APPEND, so other sites' lines may come before
    mtime_ns: int
    data: bytes


class Batch(NamedTuple):
    """Holds what one site has changed between two looks."""

    site: int
    clock: list[int]    # how many batches of each site it follows, itself included
    puts: list[Put]
    growths: list[Growth]
    times: dict[str, int]       # of the folders in which names have changed
    small: list[bytes]          # the contents that travel with it
    moment: int = 0             # of the first step that can follow it
    ways: Mapping[str, int] = {}    # how the program has opened some of its files

    @property
    def number(self) -> int:
        return self.clock[self.site]

    def follows(self, clock: Sequence[int]) -> bool:
        """Returns whether this batch is next after so many applied batches of each site."""
        return all(own == had + 1 if site == self.site else own <= had
                   for site, (own, had) in enumerate(zip(self.clock, clock)))

    def state(self) -> Batch:
        """Returns the part that a copy needs."""
        return Batch(self.site, self.clock, [put for put in self.puts if put.is_state], [], {}, [])


def covers(clock: Iterable[int], other: Iterable[int]) -> bool:
    return all(own >= wanted for own, wanted in zip(clock, other))


def encode(batch: Batch) -> tuple[list[object], bytes]:
    parts = [*(growth.data for growth in batch.growths), *batch.small]
    return [batch.site, batch.clock, batch.puts, [growth[:-1] for growth in batch.growths],
            batch.times, list(map(len, parts)), batch.moment, batch.ways], b"".join(parts)


def _fields(row: object, *types: type) -> list[Any]:
    if not (isinstance(row, list) and tuple(map(type, row)) == types):
        raise Malformed("a change has the wrong fields")
    return row


def _are_counts(values: Iterable[object], least: int = 0) -> bool:
    return all(type(each) is int and least <= each < 1 << 63 for each in values)


def decode(value: object, data: bytes, site_count: int) -> Batch:
    if isinstance(value, list) and len(value) == 6:     # from the journal of an earlier release
        value = [*value, 0, {}]
    site, clock, puts, growths, times, sizes, moment, ways = _fields(
        value, int, list, list, list, dict, list, int, dict)
    if not (0 <= site < site_count == len(clock) and _are_counts([*clock, *sizes, moment])
            and sum(sizes) == len(data) and len(growths) <= len(sizes)
            and _are_counts(ways.values())
            and all(map(entries.is_path, times)) and _are_counts(times.values(), -1 << 63)):
        raise Malformed("a batch of changes is not valid")
    parts, offset = [], 0
    for size_bytes in sizes:
        parts.append(data[offset:offset + size_bytes])
        offset += size_bytes
    batch = Batch(site, clock, [], [], times, parts[len(growths):], moment, ways)
    for row in puts:
        path, entry, replaces, source, is_state = _fields(row, str, list, list, str, bool)
        if not _are_counts(replaces) or (source and not entries.is_path(source)):
            raise Malformed(f"the change of {path!r} is not valid")
        batch.puts.append(Put(path, entries.decode_entry(path, entry), replaces, source, is_state))
    for row, part in zip(growths, parts):
        growth = Growth._make([*_fields(row, str, int, int, bool, int), part])
        if not (entries.is_path(growth.path)
                and _are_counts([growth.offset, abs(growth.mtime_ns)])):
            raise Malformed(f"the lines of {growth.path!r} are not valid")
        batch.growths.append(growth)
    return batch


class Ledger:
    """Keeps the versions of each path. Those from before the start have the tag 0."""

    def __init__(self, listing: Listing, site_count: int) -> None:
        self.claims: Claims = {path: {0: entry} for path, entry in listing.items()}
        self.clock = [0] * site_count
        self._early: set[tuple[str, int]] = set()   # replaced before their own batch came
        self._renames: dict[tuple[str, int], tuple[str, int]] = {}      # a log's path and inode

    def apply(self, batch: Batch) -> list[Entry]:
        """Applies a batch, and returns the entries that it has replaced."""
        own, replaced = union.tag(batch.site, batch.number), []
        self.clock[batch.site] = batch.number
        self._note_renames(batch.puts)
        for put in batch.puts:
            versions = dict(self.claims.pop(put.path, {}))      # readers may keep the old ones
            for tag in put.replaces:
                if tag in versions:
                    replaced.append(versions.pop(tag))
                elif not self.has(tag):
                    self._early.add((put.path, tag))
            if (put.path, own) in self._early:
                self._early.remove((put.path, own))
            elif put.entry.kind != GONE:
                versions[own] = put.entry
            if versions:
                self.claims[put.path] = versions
        return replaced

    def _note_renames(self, puts: Iterable[Put]) -> None:
        for put in puts:
            if put.entry.kind == LOG and put.source != put.path:
                # Sites that have begun a log side by side know it by different inodes.
                for entry in filter(put.entry.equals, self.claims.get(put.source, {}).values()):
                    self._renames[put.source, entry.inode] = put.path, put.entry.inode
        if len(self._renames) > 2 * RENAMES_KEPT:
            self._renames = dict(list(self._renames.items())[-RENAMES_KEPT:])

    def follow(self, growth: Growth) -> Growth:
        """Directs lines to the present name of their log, which their writer may not have known."""
        path, inode, tried = growth.path, growth.inode, set()
        while all(each.inode != inode for each in self.claims.get(path, {}).values()):
            if (path, inode) in tried or (path, inode) not in self._renames:
                return growth
            tried.add((path, inode))
            path, inode = self._renames[path, inode]
        return growth._replace(path=path, inode=inode)

    def has(self, tag: int) -> bool:
        site = union.site_of(tag)
        return site >= len(self.clock) or union.number_of(tag) <= self.clock[site]

    def dump(self) -> list[object]:
        return [self.clock, {path: list(each.items()) for path, each in self.claims.items()},
                list(self._early)]

    @classmethod
    def load(cls, value: Any) -> Ledger:
        ledger = cls({}, 0)
        ledger.clock, ledger._early = list(value[0]), {(path, tag) for path, tag in value[2]}
        ledger.claims = {path: {tag: entries.decode_entry(path, row) for tag, row in versions}
                         for path, versions in value[1].items()}
        return ledger


class History:
    """Keeps a ledger that stays at the last cut, and the batches that have come since."""

    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self.later: list[collections.deque[Batch]] = [collections.deque() for _ in ledger.clock]
        self._moves: dict[str, tuple[Batch, Entry]] = {}    # by a folder's old path
        self._clocks: dict[int, list[int]] = {}     # of the newest batches, by their tags
        self._changed: set[str] = set()
        self._moved: set[str] = set()       # where the last state differs from the ledger

    def add(self, batch: Batch) -> None:
        if batch.puts and batch.number > self.ledger.clock[batch.site]:
            self.later[batch.site].append(batch)

    def first_with_saves(self, clocks: Sequence[Sequence[int]]) -> int:
        """Returns the index of the first clock that has the saves of the last one.

        What the program has written after that clock would be ahead of its save.
        """
        puts = [(batch, put) for batches, number in zip(self.later, clocks[-1])
                for batch in list(batches) if batch.number <= number
                for put in batch.puts if put.entry.kind != DIR]
        saves = entries.saves({put.path: put.entry._replace(kind=FILE) for _, put in puts})
        needed = {(batch.site, batch.number) for batch, put in puts if put.path in saves}
        return next((at for at, clock in enumerate(clocks) if needed and all(
            number <= clock[site] for site, number in needed)), len(clocks) - 1)

    def advance(self, clock: Sequence[int]) -> Claims | None:
        """Returns the state after so many batches of each site. None: it is not known."""
        for batches, number in zip(self.later, clock):
            while batches and batches[0].number <= number:
                batch = batches.popleft()
                self.ledger.apply(batch)
                self._changed.update(put.path for put in batch.puts)
                self._clocks[union.tag(batch.site, batch.number)] = batch.clock
                self._moves.update({put.path: (batch, put.entry) for put in batch.puts
                                    if put.entry.kind == GONE and put.entry.content})
        self._clocks = dict(list(self._clocks.items())[-CLOCKS_KEPT:])
        return self._with_moves() if self.ledger.clock == list(clock) else None

    def take_changed(self) -> set[str]:
        """Returns the paths in which the state may have changed since the last call."""
        changed, self._changed = self._changed, set()
        return changed

    def _with_moves(self) -> Claims:
        """Lets a renamed folder take along the files that its site had not seen yet."""
        claims, moves, self._moves = dict(self.ledger.claims), self._moves, {}
        self._changed |= self._moved
        self._moved, folders = set(), ("",) if entries.ROOT in moves else tuple(moves)
        for path in [path for path in claims if path.startswith(folders)] if moves else ():
            versions = self.ledger.claims[path]
            old = next((each for each in (path, *entries.ancestors(path)) if each in moves), "")
            if old and all(self._is_unseen(*version, *moves[old]) for version in versions.items()):
                self._moves[old] = moves[old]
                self._moved.update((path, new := moves[old][1].content + path[len(old):]))
                claims.setdefault(new, claims.pop(path))
        self._changed |= self._moved
        return claims

    def _is_unseen(self, tag: int, entry: Entry, move: Batch, folder: Entry) -> bool:
        """Returns whether a version and a rename were made side by side."""
        site = union.site_of(tag)
        return (site != move.site and union.number_of(tag) > move.clock[site]
                and entry.step <= folder.step and folder.content in self.ledger.claims
                and tag in self._clocks and self._clocks[tag][move.site] < move.number)
