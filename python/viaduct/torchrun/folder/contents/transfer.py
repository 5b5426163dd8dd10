"""Fetches the pieces that this site lacks, and serves those that others ask for.

The receiver decides their order, and common/chunks.py moves their bytes. Between two sites there
are three lanes. Two take turns, so that the link works while the disk syncs a piece. The third
carries only what a reader waits for.
"""
from __future__ import annotations

import contextlib
import queue
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Callable

from ....common.chunks import Pull, Stream, Window
from ....errors import ViaductError
from ..exchange.wires import WAIT_S, Wires
from ..files.entries import Key, Malformed
from ..files.stored import PACK_BYTES, Piece
from . import blocks, pacing
from .catalog import FOLDER, READER, Catalog, Item, decode_pieces
from .layout import Span
from .staging import News

KEY = b"folder-contents"
JOB_PIECES_MAX = 4096
PAUSE_S = 0.01
LANES = FOLDER, FOLDER, READER      # the least need that each serves
Job = dict[Piece, Item]
Plans = dict[Piece, list[blocks.Part]]
Order = list[tuple[Piece, list[Span]]]      # what the receiver lacks of each piece


class Cancelled(Exception):
    """Reports that nobody needs the pieces any more, or that the site now has more of them."""


def _decode_order(pieces: object, spans: object) -> Order:
    if not isinstance(spans, list):
        raise Malformed("the parts of a job are not valid")
    return [(piece, [(offset, size) for offset, size in blocks.decode_numbers(rows, 2)])
            for piece, rows in zip(decode_pieces(pieces), spans)]


def _lacking_bytes(plans: Iterable[list[blocks.Part]]) -> int:
    return sum(size_bytes for parts in plans for _, size_bytes in blocks.lacking(parts))


class Transfer:
    def __init__(self, catalog: Catalog, wires: Wires, peers: Sequence[int]) -> None:
        self._catalog, self._wires, self._peers = catalog, wires, peers
        self._taken_bytes: dict[Piece, int] = {}        # of the pieces that are under way
        self._hurried: set[int] = set()     # the peers whose third lane is in use
        self._orders: dict[tuple[int, int], queue.Queue[Order | int]] = {
            (peer, lane): queue.Queue() for peer in peers for lane in range(len(LANES))}
        self.is_link_busy: Callable[[], bool] = bool
        self._turns = {(peer, need): (threading.Lock(), Window())
                       for peer in peers for need in LANES}
        for peer, lane in self._orders:
            wires.spawn(self._serve, peer, lane)
            wires.spawn(self._fetch, peer, lane)
        if peers:
            wires.listen(KEY, {
                "news": self._hear,
                "piece": self._hear_piece,
                "reads": lambda _, keys, change: catalog.need(keys, READER, change),
                "blocks": self._hear_blocks,
                "job": lambda peer, lane, *rows: self._orders[peer, lane].put(_decode_order(*rows)),
                "chunk": lambda peer, lane, size: self._orders[peer, lane].put(int(size))})

    def announce(self, news: News) -> None:
        self._wires.send(self._peers, KEY, "news", news)

    def announce_piece(self, key: Key, piece: Piece) -> None:
        self._wires.send(self._peers, KEY, "piece", key, [piece])

    def announce_blocks(self, piece: Piece, found: list[blocks.Block]) -> None:
        self._wires.send(self._peers, KEY, "blocks", [piece], found)

    def _hear_blocks(self, _peer: int, pieces: object, rows: object) -> None:
        for piece in decode_pieces(pieces):
            self._catalog.blocks.name(
                piece.sha256, [blocks.Block(*row) for row in blocks.decode_numbers(rows, 3)])

    def _hear_piece(self, peer: int, key: Key, rows: object) -> None:
        self._catalog.learn_early(key, decode_pieces(rows), peer)

    def _hear(self, peer: int, news: list[tuple[Key, object]]) -> None:
        for key, rows in news:
            self._catalog.learn(key, decode_pieces(rows), peer)

    def read_soon(self, keys: list[Key], origin: int, change: int) -> None:
        """Counts a reader of these contents, here and at the rank that has written them."""
        self._catalog.need(keys, READER, change)
        if origin in self._peers:
            self._wires.send([origin], KEY, "reads", keys, change)

    def arrived_bytes(self, key: Key) -> int:
        item = self._catalog.item(key)
        return sum(piece.size_bytes if self._catalog.pool.has(piece.sha256)
                   else self._taken_bytes.get(piece, 0) for piece in item.pieces or item.early)

    # ---- the sender ----
    def _read_piece(self, sha256: str) -> Iterator[bytes]:
        """Yields a piece's chunks, or fewer if it is gone. The receiver sees that by its hash."""
        with contextlib.suppress(KeyError, FileNotFoundError, ViaductError):
            yield from filter(None, self._catalog.pool.read_piece(sha256))

    def _read(self, order: Order) -> Iterator[bytes]:
        for piece, spans in order:
            stream = Stream(self._read_piece(piece.sha256))
            for span in spans:
                yield from stream.take_at(*span)

    def _serve(self, peer: int, lane: int) -> None:
        stream = Stream(iter(()))
        while not self._wires.ended.is_set():
            with contextlib.suppress(queue.Empty):
                order = self._orders[peer, lane].get(timeout=WAIT_S)
                if isinstance(order, list):
                    stream = Stream(self._read(order))
                else:
                    self._wires.mail.send([peer], b"%s/%d" % (KEY, lane), stream.answer(order))

    # ---- the receiver ----
    def _job(self, peer: int, lane: int) -> Job:
        job: Job = {}
        size_bytes = 0
        for item in self._catalog.wanted(peer, LANES[lane]):
            for piece in item.pieces or item.early:
                if piece in self._taken_bytes or self._catalog.pool.has(piece.sha256):
                    continue
                size_bytes += piece.size_bytes
                if job and (size_bytes > PACK_BYTES or len(job) == JOB_PIECES_MAX):
                    return job
                job[piece] = item
        return job

    def _fetch(self, peer: int, lane: int) -> None:
        changed, hurried = self._catalog.changed, [peer] * (LANES[lane] == READER)
        while True:
            with contextlib.ExitStack() as turn:
                turn.enter_context(self._turns[peer, LANES[lane]][0])
                with changed:
                    self._wires.wait(changed, lambda: self._job(peer, lane))
                    job = self._job(peer, lane)
                    self._taken_bytes.update(dict.fromkeys(job, 0))
                self._hurried.update(hurried)
                pull = self._fetch_job(peer, lane, job, turn.close)
            pull.drain()
            self._wires.send([peer], KEY, "job", lane, [], [])      # the sender closes its file
            self._hurried.difference_update(hurried)
            with changed:
                for piece in job:
                    del self._taken_bytes[piece]
                changed.notify_all()

    def _plan(self, piece: Piece) -> list[blocks.Part]:
        if self._catalog.pool.has(piece.sha256):
            return [blocks.Part(piece.sha256, 0, piece.size_bytes)]
        return self._catalog.blocks.plan(piece, self._catalog.pool.has)

    def _fetch_job(self, peer: int, lane: int, job: Job, end_turn: Callable[[], None]) -> Pull:
        """Fetches and stores a job. Returns its Pull, whose last chunks may still be under way."""
        plans = {piece: self._plan(piece) for piece in job}
        sources = {part.source for parts in plans.values() for part in parts if part.source}
        pull = Pull(_lacking_bytes(plans.values()), self._turns[peer, LANES[lane]][1],
                    lambda _, size: self._wires.send([peer], KEY, "chunk", lane, size),
                    lambda _: self._take(peer, lane))
        self._catalog.pool.hold(sources)
        try:
            self._wires.send([peer], KEY, "job", lane, list(job),
                             list(map(blocks.lacking, plans.values())))
            with contextlib.suppress(Cancelled):
                self._store(job, plans, Stream(self._chunks(lane, job, pull, end_turn)))
        finally:
            self._catalog.pool.release(sources)
        return pull

    def _store(self, job: Job, plans: Plans, stream: Stream) -> None:
        def assembled(piece: Piece) -> Iterator[bytes]:
            sources = {part.source: Stream(self._read_piece(part.source))
                       for part in plans[piece] if part.source}
            for source, offset, size_bytes in plans[piece]:
                for chunk in (sources[source].take_at(offset, size_bytes) if source
                              else stream.take(size_bytes)):
                    self._taken_bytes[piece] += len(chunk)
                    yield chunk

        for piece, item in job.items():
            got = self._catalog.pool.add(assembled(piece), piece.size_bytes)
            self._catalog.pool.release([got.sha256])
            named = self._catalog.blocks.take(piece.sha256)     # so another try gets all bytes
            if got != piece:
                if not any(part.source for part in plans[piece]):
                    self._catalog.learn(item.key, [])
                return
            self._catalog.blocks.enter(piece.sha256, named)

    def _take(self, peer: int, lane: int) -> bytes:
        while not (message := self._wires.mail.take(peer, b"%s/%d" % (KEY, lane), WAIT_S)):
            self._wires.check()
        return bytes(message[1])

    def _chunks(self, lane: int, job: Job, pull: Pull,
                end_turn: Callable[[], None]) -> Iterator[bytes]:
        """Asks for the chunks of a job while the link has room, and yields them as they arrive."""
        items, staged_count = set(job.values()), -1
        while not pull.is_done:
            self._wires.check()
            if not any(any(item.needs) for item in items):
                raise Cancelled
            # This site's own new files may have the same tensors, so they come first.
            is_busy = self._catalog.is_staging(self._wires.rank) or bool(self._hurried)
            if staged_count != (staged_count := self._catalog.staged_count) and _lacking_bytes(
                    self._plan(piece) for piece in job) < pull.unasked_bytes:
                raise Cancelled
            is_urgent = LANES[lane] == READER or any(item.needs[READER] for item in items)
            if is_urgent or not pacing.must_yield(is_busy or self.is_link_busy(), time.monotonic()):
                pull.ask()
            if not pull.open_bytes:
                time.sleep(PAUSE_S)
                continue
            chunk = pull.take(is_urgent)
            if pull.is_done:
                end_turn()
            yield chunk
