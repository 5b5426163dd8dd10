"""Fetches the pieces that this site lacks, and serves those that others ask for.

The receiver asks for each chunk, so it decides the order, the pace, and when to give up. Between
two sites there are three lanes. Two take turns, so that the link works while the disk syncs a
piece. The third carries only what a reader waits for.
"""
from __future__ import annotations

import collections
import contextlib
import queue
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Callable

from ....errors import ViaductError
from ..exchange.wires import WAIT_S, Wires
from ..files.entries import Key
from ..files.stored import PACK_BYTES, Piece
from . import pacing
from .catalog import FOLDER, READER, Catalog, Item, decode_pieces
from .staging import News

KEY = b"folder-contents"
JOB_PIECES_MAX = 4096
PAUSE_S = 0.01
LANES = FOLDER, FOLDER, READER      # the least need that each serves
Job = dict[Piece, Item]


class Cancelled(Exception):
    """Reports that nobody needs the pieces any more."""


class _Stream:
    """Cuts a stream of chunks into parts of other sizes."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks, self._rest = chunks, memoryview(b"")

    def take(self, size_bytes: int) -> Iterator[bytes]:
        """Yields the next `size_bytes` bytes, or fewer at the end of the stream."""
        while size_bytes and (rest := self._rest or memoryview(next(self._chunks, b""))):
            chunk, self._rest = rest[:size_bytes], rest[size_bytes:]
            size_bytes -= len(chunk)
            yield bytes(chunk)


class Transfer:
    def __init__(self, catalog: Catalog, wires: Wires, peers: Sequence[int]) -> None:
        self._catalog, self._wires, self._peers = catalog, wires, peers
        self._taken_bytes: dict[Piece, int] = {}        # of the pieces that are under way
        self._hurried: set[int] = set()     # the peers whose third lane is in use
        self._orders: dict[tuple[int, int], queue.Queue[list[Piece] | int]] = {
            (peer, lane): queue.Queue() for peer in peers for lane in range(len(LANES))}
        self.is_link_busy: Callable[[], bool] = bool
        self._turns = {(peer, need): (threading.Lock(), pacing.Window())
                       for peer in peers for need in LANES}
        for peer, lane in self._orders:
            wires.spawn(self._serve, peer, lane)
            wires.spawn(self._fetch, peer, lane)
        if peers:
            wires.listen(KEY, {
                "news": self._hear,
                "piece": self._hear_piece,
                "reads": lambda _, keys, change: catalog.need(keys, READER, change),
                "job": lambda peer, lane, rows: self._orders[peer, lane].put(decode_pieces(rows)),
                "chunk": lambda peer, lane, size: self._orders[peer, lane].put(int(size))})

    def announce(self, news: News) -> None:
        self._wires.send(self._peers, KEY, "news", news)

    def announce_piece(self, key: Key, piece: Piece) -> None:
        self._wires.send(self._peers, KEY, "piece", key, [piece])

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
    def _read(self, pieces: list[Piece]) -> Iterator[bytes]:
        """Yields the bytes of these pieces, and ends early at one that is gone.

        The receiver sees that by its hash.
        """
        with contextlib.suppress(KeyError, FileNotFoundError, ViaductError):
            for piece in pieces:
                yield from filter(None, self._catalog.pool.read_piece(piece.sha256))

    def _serve(self, peer: int, lane: int) -> None:
        stream = _Stream(iter(()))
        while not self._wires.ended.is_set():
            with contextlib.suppress(queue.Empty):
                order = self._orders[peer, lane].get(timeout=WAIT_S)
                if isinstance(order, list):
                    stream = _Stream(self._read(order))
                else:
                    chunk = b"".join(stream.take(min(order, pacing.CHUNK_BYTES_MAX)))
                    self._wires.mail.send([peer], b"%s/%d" % (KEY, lane), chunk)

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
            asked: collections.deque[tuple[int, float]] = collections.deque()
            with contextlib.ExitStack() as turn, contextlib.suppress(Cancelled):
                turn.enter_context(self._turns[peer, LANES[lane]][0])
                with changed:
                    self._wires.wait(changed, lambda: self._job(peer, lane))
                    job = self._job(peer, lane)
                    self._taken_bytes.update(dict.fromkeys(job, 0))
                self._hurried.update(hurried)
                self._wires.send([peer], KEY, "job", lane, list(job))
                self._store(job, _Stream(self._chunks(peer, lane, job, asked, turn.close)))
            for _ in asked:
                self._take(peer, lane)
            self._wires.send([peer], KEY, "job", lane, [])      # the sender closes its file
            self._hurried.difference_update(hurried)
            with changed:
                for piece in job:
                    del self._taken_bytes[piece]
                changed.notify_all()

    def _store(self, job: Job, stream: _Stream) -> None:
        def counted(piece: Piece) -> Iterator[bytes]:
            for chunk in stream.take(piece.size_bytes):
                self._taken_bytes[piece] += len(chunk)
                yield chunk

        for piece, item in job.items():
            got = self._catalog.pool.add(counted(piece), piece.size_bytes)
            self._catalog.pool.release([got.sha256])
            if got != piece:
                self._catalog.learn(item.key, [])
                return

    def _take(self, peer: int, lane: int) -> bytes:
        while not (message := self._wires.mail.take(peer, b"%s/%d" % (KEY, lane), WAIT_S)):
            self._wires.check()
        return bytes(message[1])

    def _chunks(self, peer: int, lane: int, job: Job, asked: collections.deque[tuple[int, float]],
                end_turn: Callable[[], None]) -> Iterator[bytes]:
        """Asks a peer for the chunks of a job, and yields them as they arrive.

        asked: gets the size and the time of each chunk that has not arrived.
        """
        left_bytes, items = sum(piece.size_bytes for piece in job), set(job.values())
        window = self._turns[peer, LANES[lane]][1]
        while left_bytes or asked:
            self._wires.check()
            if not any(any(item.needs) for item in items):
                raise Cancelled
            is_urgent = LANES[lane] == READER or any(item.needs[READER] for item in items)
            if is_urgent or not pacing.must_yield(bool(self._hurried) or self.is_link_busy(),
                                                  time.monotonic()):
                while size := window.next_chunk(sum(each[0] for each in asked), left_bytes):
                    self._wires.send([peer], KEY, "chunk", lane, size)
                    asked.append((size, time.monotonic()))
                    left_bytes -= size
            if not asked:
                time.sleep(PAUSE_S)
                continue
            chunk, (size, asked_s) = self._take(peer, lane), asked.popleft()
            window.arrived(size, time.monotonic() - asked_s, is_urgent)
            if not left_bytes and not asked:
                end_turn()
            yield chunk
