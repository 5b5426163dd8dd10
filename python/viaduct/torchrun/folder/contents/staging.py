"""Copies the program's files into the pool and hashes them, in one reading on several cores.

Until then, a descriptor keeps a file through a rename or a deletion. Where the program would notice
a descriptor (cached.py), the file is read by its name, and the keeper follows its renames.

Viaduct gives a file of the program no further name. A hard link would change the file's ctime, and
`tar` fails if that happens while it reads. The price on NFS is that a save gets no copy if the
program replaces it before Viaduct has read it.

A parent reads a file only while its size, time and inode are those of the batch. Programs overwrite
in place. If one does so before the file is in the pool, its ranks wait at the next save, for at
most 1 % of the time.
"""
from __future__ import annotations

import contextlib
import itertools
import os
import resource
import secrets
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Callable

from ..exchange.wires import Wires
from ..files import cached, disk, stored, union
from ..files.entries import LOG, Entry, Key
from ..files.stored import Piece
from . import blocks
from .catalog import Catalog, Item, Loan

THREADS_MAX = 8
PIECE_BYTES_MIN, PIECE_BYTES_MAX = 32 << 20, 1 << 30
DESCRIPTORS_SHARE = 4   # loans take at most a quarter of the process's limit
NEWS_MAX = 256      # small contents in one message
ENDS_BYTES = 4096
_KEEPING = os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW     # Lustre's server hears of no O_PATH
News = list[tuple[Key, list[Piece]]]


def spans_of(found: Entry) -> list[tuple[int, int]]:
    """Divides a file into pieces. Those of a log are small, and stay the same while it grows."""
    size_bytes = found.size_bytes
    share = 1 << (size_bytes // (64 if found.kind == LOG else 2 * THREADS_MAX)).bit_length()
    each = min(max(share, stored.SMALL_BYTES if found.kind == LOG else PIECE_BYTES_MIN),
               PIECE_BYTES_MAX)
    return [(at, min(each, size_bytes - at)) for at in range(0, max(size_bytes, 1), each)]


def _ends_of(path: Path, found: Entry) -> str:
    """Hashes a log's two ends, to tell it after growth from another file with its inode number."""
    size_bytes = min(found.size_bytes, ENDS_BYTES)
    return disk.sha256_of(chunk for at in (0, found.size_bytes - size_bytes)
                          for chunk in disk.read(path, found, at, size_bytes))


class Stager:
    def __init__(self, catalog: Catalog, wires: Wires, root: Path, site: int) -> None:
        self._catalog, self._wires, self._site = catalog, wires, site
        self._descriptors = threading.Semaphore(0 if cached.is_cached(root) else (
            resource.getrlimit(resource.RLIMIT_NOFILE)[0] // DESCRIPTORS_SHARE))
        self._strays: dict[Loan, Item] = {}
        self.is_followed = False    # a keeper calls follow()
        self._numbers = itertools.count(1 << 56 | secrets.randbits(56))     # unlike other starts'
        self._news: News = []
        self.announce: Callable[[News], None] = lambda news: None
        self.announce_piece: Callable[[Key, Piece], None] = lambda key, piece: None
        self.announce_blocks: Callable[[Piece, list[blocks.Block]], None] | None = None
        for _ in range(min(THREADS_MAX, len(os.sched_getaffinity(0)))):
            wires.spawn(self._work)

    def new_inode(self) -> int:
        return union.tag(self._site, next(self._numbers))

    def lend(self, path: Path, found: Entry, is_announced: bool = False, inode: int = 0,
             is_draft: bool = False) -> Entry:
        """Returns the file's entry for other sites. It is read once somebody needs it.

        is_draft: the file is Viaduct's own, and is deleted afterwards.
        """
        entry, spans = found._replace(inode=inode or self.new_inode()), spans_of(found)[::-1]
        loan = Loan(path, found, is_announced, spans, len(spans), spans[-1][1])
        if is_draft:
            loan.cleanup.callback(path.unlink, missing_ok=True)
        elif self._descriptors.acquire(blocking=False):
            loan.cleanup.callback(self._descriptors.release)
            with contextlib.suppress(OSError):
                loan.cleanup.callback(os.close, fd := os.open(path, _KEEPING))
                loan.path = Path(f"/proc/self/fd/{fd}")
        if found.kind == LOG and loan.path == path:
            loan.ends = ""
            with contextlib.suppress(disk.Changed):
                loan.ends = _ends_of(path, found)
        with self._catalog.changed:
            item = self._catalog.item(entry.key)
            self._catalog.end_loan(item)
            item.loan, item.source = loan, self._wires.rank
            self._catalog.enqueue(item)
        return entry

    def strays(self) -> list[Loan]:
        """Returns the loans whose files have left their paths."""
        with self._catalog.changed:
            return list(self._strays)

    def follow(self, loan: Loan, path: Path | None) -> None:
        """Continues such a loan at the file's new path. None: the file is gone."""
        with self._catalog.changed:
            item = self._strays.pop(loan)
            if path:
                loan.path, loan.is_astray = path, False
            elif item.loan is loan:
                self._end(item, loan, [])
            self._catalog.changed.notify_all()

    def _next(self) -> tuple[Item, Loan] | None:
        return next(((item, item.loan) for item in self._catalog.wanted(self._wires.rank)
                     if item.loan and item.loan.spans and not item.loan.is_astray), None)

    def _work(self) -> None:
        changed = self._catalog.changed
        while not self._wires.ended.is_set():
            with changed:
                self._wires.wait(changed, lambda: self._news or self._next())
                task, news = self._next(), []
                span = 0, 0
                if task:
                    span = task[1].spans.pop()
                    task[1].users += 1
                if not task or span[1] >= stored.SMALL_BYTES or len(self._news) >= NEWS_MAX:
                    news, self._news = self._news, []
            if news:
                self.announce(news)
            if task:
                self._stage(*task, *span)
                self._catalog.leave(task[1])

    @staticmethod
    def _read(loan: Loan, offset: int, size_bytes: int) -> Iterator[bytes]:
        yield from disk.read(path := loan.path, loan.found, offset, size_bytes)
        if loan.ends is not None and loan.ends != _ends_of(path, loan.found):
            raise disk.Changed(path.name)

    def _block_spans(self, loan: Loan) -> list[tuple[int, int]]:
        """Returns a loan's block spans. Only a large file that goes to other sites has any."""
        def read(offset: int, size_bytes: int) -> bytes:
            return b"".join(disk.read(loan.path, loan.found, offset, size_bytes))

        if not (self.announce_blocks and loan.is_announced and loan.found.kind != LOG
                and loan.found.size_bytes >= stored.SMALL_BYTES):
            return []
        with loan.looking:
            if loan.block_spans is None:
                # A file of one piece gets blocks of the same size, however that file grows.
                loan.block_spans = blocks.spans_of(
                    loan.found.size_bytes, max(loan.piece_bytes, PIECE_BYTES_MIN), read)
            return loan.block_spans

    def _add(self, loan: Loan, offset: int, size_bytes: int) -> Piece:
        found: list[blocks.Block] = []
        piece = self._catalog.pool.add(blocks.described(
            self._read(loan, offset, size_bytes), offset, self._block_spans(loan), found),
            size_bytes)
        if found and self.announce_blocks:
            self._catalog.blocks.enter(piece.sha256, found)
            self.announce_blocks(piece, found)
        self._catalog.staged_count += 1
        return piece

    def _stage(self, item: Item, loan: Loan, offset: int, size_bytes: int) -> None:
        catalog, piece = self._catalog, None
        try:
            piece = self._add(loan, offset, size_bytes)
        except disk.Changed as change:
            if isinstance(change, disk.Moved) and self.is_followed:
                with catalog.changed:
                    loan.spans.append((offset, size_bytes))
                    loan.is_astray, self._strays[loan] = True, item
                    catalog.changed.notify_all()
                return
        if piece and loan.is_announced and loan.count > 1:
            self.announce_piece(item.key, piece)
        with catalog.changed:
            if item.loan is not loan or item.is_lost:
                catalog.pool.release([piece.sha256] if piece else [])
                return
            if piece:
                loan.done[offset] = piece
                if len(loan.done) < loan.count:
                    return
            self._end(item, loan, [loan.done[each] for each in sorted(loan.done)] if piece else [])

    def _end(self, item: Item, loan: Loan, pieces: list[Piece]) -> None:
        self._catalog.learn(item.key, pieces)
        self._news += [(item.key, pieces)] * loan.is_announced
        self._catalog.end_loan(item)
