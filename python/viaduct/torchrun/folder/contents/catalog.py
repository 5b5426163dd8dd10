"""Knows of each content who needs it, its pieces, and where they are."""
from __future__ import annotations

import collections
import contextlib
import itertools
import threading
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

from ..files import entries, stored
from ..files.entries import Entry, Key
from ..files.stored import Piece
from .blocks import Blocks
from .pool import Pool

FOLDER, COPY, READER = NEEDS = range(3)     # who needs a content; the last is served first
GRACE_S = 5.0           # a copy or a reader may still ask for a content that nobody needs
UNCLAIMED_S = 600.0     # the pieces of a content may be known before its batch
PIECES_MAX = 1 << 16


@dataclass(eq=False)
class Loan:
    """A file of the program that is not in the pool yet."""

    path: Path
    found: Entry
    is_announced: bool
    spans: list[tuple[int, int]]        # offset and size of the pieces that nobody reads yet
    count: int
    piece_bytes: int                    # of all but the last
    block_spans: list[tuple[int, int]] | None = None        # None: nobody has looked yet
    looking: threading.Lock = field(default_factory=threading.Lock)
    done: dict[int, Piece] = field(default_factory=dict)    # by offset
    ends: str | None = None     # a hash of the two ends of a log that no descriptor keeps
    is_astray: bool = False     # the file has left its path, and the keeper is to look for it
    users: int = 1      # its item, and the threads that read it
    cleanup: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)


class Item:
    __slots__ = "key", "needs", "pieces", "early", "source", "loan", "is_lost"

    def __init__(self, key: Key) -> None:
        self.key, self.needs = key, [0] * len(NEEDS)
        self.pieces: list[Piece] = []
        self.early: list[Piece] = []        # known while the writer still hashes the others
        self.source: int | None = None      # the rank whose parent has the pieces, or the file
        self.loan: Loan | None = None
        self.is_lost = False    # the program has overwritten it before it was in the pool


def decode_pieces(rows: object) -> list[Piece]:
    if not (isinstance(rows, list) and len(rows) <= PIECES_MAX and all(
            isinstance(row, list) and list(map(type, row)) == [str, int]
            and entries.SHA256.fullmatch(row[0]) and 0 <= row[1] < 1 << 63 for row in rows)):
        raise entries.Malformed("the pieces of a file are not valid")
    return [Piece(*row) for row in rows]


class Catalog:
    """Keeps an item for each content. Any thread may call it.

    `changed` guards the items, and wakes those who wait for one.
    """

    def __init__(self, pool: Pool) -> None:
        self.pool, self.changed = pool, threading.Condition()
        self._items: dict[Key, Item] = {}
        self._expiries_s: dict[Key, float] = {}
        # By source and need: the items for which there may be work.
        self._queues: dict[tuple[int, int], collections.OrderedDict[Key, Item]] = (
            collections.defaultdict(collections.OrderedDict))
        self.deferred: dict[Key, None] = {}     # only a reader waits for these; see defer()
        self.blocks, self.staged_count = Blocks(), 0    # the pieces that were read from loans

    def item(self, key: Key) -> Item:
        with self.changed:
            if key not in self._items:
                self._items[key] = Item(key)
                self._expiries_s[key] = time.monotonic() + UNCLAIMED_S
            return self._items[key]

    def need(self, keys: Iterable[Key], who: int, change: int) -> None:
        for key in keys:
            with self.changed:
                item = self.item(key)
                item.needs[who] += change
                if any(item.needs):
                    self._expiries_s.pop(key, None)
                    self.enqueue(item)
                else:
                    self._expiries_s[key] = time.monotonic() + GRACE_S

    def enqueue(self, item: Item) -> None:
        if item.source is not None and not self.has(item.key):
            for who in NEEDS:
                if item.needs[who]:
                    self._queues[item.source, who][item.key] = item
            self.changed.notify_all()

    def defer(self, keys: Iterable[Key]) -> None:
        """Lets these contents travel after all others, in this order, unless one has a reader."""
        with self.changed:
            before, self.deferred = self.deferred, dict.fromkeys(keys)
            for item in filter(None, map(self._items.get, before)):
                self.enqueue(item)

    def undeferred(self, keys: Iterable[Key]) -> list[Key]:
        return [key for key in keys if key not in self.deferred]

    def wanted(self, source: int, least: int = FOLDER) -> Iterator[Item]:
        """Gives what is to be read from there, the most urgent first. Hold `changed` meanwhile."""
        def is_due(item: Item) -> bool:
            return (bool(item.needs[who]) and item.source == source and not self.has(item.key)
                    and (who == READER or item.key not in self.deferred))

        for who in reversed(NEEDS[least:]):
            queue = self._queues[source, who]
            while queue and not is_due(next(iter(queue.values()))):
                queue.popitem(last=False)
            yield from filter(is_due, queue.values())
        for item in filter(None, map(self._items.get, self.deferred if least == FOLDER else ())):
            if any(item.needs) and item.source == source and not self.has(item.key):
                yield item

    def is_staging(self, rank: int) -> bool:
        """Returns whether this parent, of that rank, is reading new files of its program."""
        with self.changed:
            return any(item.loan and item.loan.is_announced
                       for item in itertools.islice(self.wanted(rank), 1))

    def learn(self, key: Key, pieces: list[Piece], source: int | None = None) -> None:
        """Notes the pieces of a content. Without any, the content is lost."""
        with self.changed:
            item = self.item(key)
            item.source, item.is_lost = source if pieces else None, not pieces
            if not item.pieces:
                self.pool.hold(each.sha256 for each in pieces)
                item.pieces = pieces
            self.enqueue(item)
            self.changed.notify_all()

    def name(self, digest: str, pieces: list[Piece]) -> None:
        """Notes the pieces of a content under its digest, and keeps what is known of its source."""
        with self.changed:
            self.learn(digest, pieces, self.item(digest).source)

    def learn_early(self, key: Key, pieces: list[Piece], source: int) -> None:
        with self.changed:
            item = self.item(key)
            if not item.pieces and not item.is_lost:
                self.pool.hold(each.sha256 for each in pieces)
                item.early += pieces
                item.source = source
                self.enqueue(item)

    def add(self, chunks: Iterable[bytes], size_bytes: int) -> Piece:
        """Stores a content of one piece, and returns that piece. Its hash is its key."""
        piece = self.pool.add(chunks, size_bytes)
        with self.changed:
            # Waking all threads would cost more than the rest of a small file's way.
            if piece.sha256 not in self._items and self.pool.hold_count(piece.sha256) == 1:
                self.item(piece.sha256).pieces = [piece]    # nobody awaits it; it keeps this hold
                return piece
            if piece.sha256 in self._expiries_s:
                self._expiries_s[piece.sha256] = time.monotonic() + UNCLAIMED_S
            self.learn(piece.sha256, [piece])
        self.pool.release([piece.sha256])
        return piece

    def pieces(self, key: Key) -> list[Piece]:
        item = self._items.get(key)
        return item.pieces if item else []

    def has(self, key: Key) -> bool:
        pieces = self.pieces(key)
        return bool(pieces) and all(self.pool.has(each.sha256) for each in pieces)

    def is_lost(self, key: Key) -> bool:
        return self.item(key).is_lost and not self.has(key)

    def hashed(self, entry: Entry) -> Entry:
        """Returns the entry with the digest of its content, if that is known."""
        if not entry.has_bytes or entry.content or not (pieces := self.pieces(entry.key)):
            return entry
        return entry._replace(content=stored.digest_of([each.sha256 for each in pieces]))

    def read(self, key: Key) -> Iterator[bytes]:
        for piece in self.pieces(key):
            yield from self.pool.read_piece(piece.sha256)

    def end_loan(self, item: Item) -> None:
        with self.changed:
            loan, item.loan = item.loan, None
            self.changed.notify_all()
        if loan:
            self.pool.release(each.sha256 for each in loan.done.values())
            self.leave(loan)

    def end_loans(self) -> None:
        """Closes all files, because the parent outlives a start."""
        with self.changed:
            for item in self._items.values():
                if loan := item.loan:
                    item.loan = None
                    self.leave(loan)

    def leave(self, loan: Loan) -> None:
        with self.changed:
            loan.users -= 1
            is_last = not loan.users
        if is_last:     # outside the lock, because it may free a large file
            loan.cleanup.close()

    def expire(self) -> list[Key]:
        """Frees what nobody has needed for a while. Returns what other sites await in vain."""
        with self.changed:
            now_s = time.monotonic()
            gone = [self._items.pop(key) for key, at_s in self._expiries_s.items() if at_s < now_s]
            for item in gone:
                del self._expiries_s[item.key]
            awaited = [item.key for item in gone if item.loan and item.loan.is_announced]
        for item in gone:
            self.end_loan(item)
            self.pool.release(each.sha256 for each in [*item.pieces, *item.early])
        return awaited


def keys_of(files: Iterable[Entry]) -> list[Key]:
    return [entry.key for entry in files if entry.has_bytes]
