"""Copies the program's files into the pool and hashes them, in one reading on several cores."""
from __future__ import annotations

import itertools
import os
import secrets
from pathlib import Path
from typing import Callable

from .. import disk, stored, union
from ..entries import LOG, Entry, Key
from ..placing import Scratch
from ..stored import Piece
from ..wires import Wires
from .catalog import Catalog, Item, Loan

THREADS_MAX = 8
PIECE_BYTES_MIN, PIECE_BYTES_MAX = 32 << 20, 1 << 30
NEWS_MAX = 256      # small contents in one message
News = list[tuple[Key, list[Piece]]]


def spans_of(found: Entry) -> list[tuple[int, int]]:
    """Divides a file into pieces. Those of a log are small, and stay the same while it grows."""
    size_bytes = found.size_bytes
    share = 1 << (size_bytes // (64 if found.kind == LOG else 2 * THREADS_MAX)).bit_length()
    each = min(max(share, stored.SMALL_BYTES if found.kind == LOG else PIECE_BYTES_MIN),
               PIECE_BYTES_MAX)
    return [(at, min(each, size_bytes - at)) for at in range(0, max(size_bytes, 1), each)]


class Stager:
    def __init__(self, catalog: Catalog, wires: Wires, scratch: Scratch, site: int) -> None:
        self._catalog, self._wires, self._scratch, self._site = catalog, wires, scratch, site
        self._numbers = itertools.count(1 << 56 | secrets.randbits(56))     # unlike other starts'
        self._news: News = []
        self.announce: Callable[[News], None] = lambda news: None
        self.announce_piece: Callable[[Key, Piece], None] = lambda key, piece: None
        for _ in range(min(THREADS_MAX, len(os.sched_getaffinity(0)))):
            wires.spawn(self._work)

    def new_inode(self) -> int:
        return union.tag(self._site, next(self._numbers))

    def lend(self, path: Path, found: Entry, is_announced: bool = False, inode: int = 0) -> Entry:
        """Returns the file's entry for other sites. It is read once somebody needs it."""
        entry, link = found._replace(inode=inode or self.new_inode()), self._scratch.new_path()
        try:
            os.link(path, link, follow_symlinks=False)
        except OSError:
            link = path
        spans = spans_of(found)[::-1]
        with self._catalog.changed:
            item = self._catalog.item(entry.key)
            item.loan = Loan(link, link != path, found, is_announced, spans, len(spans))
            item.source = self._wires.rank
            self._catalog.enqueue(item)
        return entry

    def _next(self) -> tuple[Item, Loan] | None:
        return next(((item, item.loan) for item in self._catalog.wanted(self._wires.rank)
                     if item.loan and item.loan.spans), None)

    def _work(self) -> None:
        changed = self._catalog.changed
        while not self._wires.ended.is_set():
            with changed:
                self._wires.wait(changed, lambda: self._news or self._next())
                task, news = self._next(), []
                span = task[1].spans.pop() if task else (0, 0)
                if not task or span[1] >= stored.SMALL_BYTES or len(self._news) >= NEWS_MAX:
                    news, self._news = self._news, []
            if news:
                self.announce(news)
            if task:
                self._stage(*task, *span)

    def _stage(self, item: Item, loan: Loan, offset: int, size_bytes: int) -> None:
        catalog, piece = self._catalog, None
        try:
            piece = catalog.pool.add(disk.read(loan.path, loan.found, offset, size_bytes),
                                     size_bytes)
        except disk.Changed:
            pass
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
            pieces = [loan.done[each] for each in sorted(loan.done)] if piece else []
            catalog.learn(item.key, pieces)
            self._news += [(item.key, pieces)] * loan.is_announced
        catalog.end_loan(item)
