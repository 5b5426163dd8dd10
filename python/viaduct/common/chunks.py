"""Moves a stream of bytes from one site to another in chunks. It imports no torch.

The receiver asks for each chunk, so it decides the pace and when to give up, and the sender needs
no state but its Stream. The callers carry the messages, and check what has arrived.
"""
from __future__ import annotations

import collections
import math
import time
from collections.abc import Iterator
from typing import Callable

WINDOW_BYTES_MIN, WINDOW_BYTES_MAX = 1 << 18, 1 << 26
CHUNK_BYTES_MIN, CHUNK_BYTES_MAX = 1 << 16, 1 << 20
RECENT_CHUNKS = 32
QUEUE_S, URGENT_QUEUE_S = 0.03, 0.25


class Stream:
    """Cuts a stream of chunks into parts of other sizes."""

    def __init__(self, chunks: Iterator[bytes]) -> None:
        self._chunks, self._rest, self._at = chunks, memoryview(b""), 0

    def take(self, size_bytes: int) -> Iterator[bytes]:
        """Yields the next `size_bytes` bytes, or fewer at the end of the stream."""
        while size_bytes > 0 and (rest := self._rest or memoryview(next(self._chunks, b""))):
            chunk, self._rest = rest[:size_bytes], rest[size_bytes:]
            size_bytes -= len(chunk)
            self._at += len(chunk)
            yield bytes(chunk)

    def take_at(self, offset: int, size_bytes: int) -> Iterator[bytes]:
        """Passes over the bytes up to that offset, and then yields as take() does."""
        collections.deque(self.take(offset - self._at), maxlen=0)
        yield from self.take(size_bytes)

    def answer(self, asked_bytes: int) -> bytes:
        """Returns the chunk that a Pull has asked for."""
        return b"".join(self.take(min(asked_bytes, CHUNK_BYTES_MAX)))


class Window:
    """Decides how many bytes may be on the link. It reads no clock.

    It follows the delay, so the chunks fill an idle link without a queue in which calls would wait.
    """

    def __init__(self, stays_open: bool = False) -> None:
        """stays_open: it always has its largest size, and takes its share of a busy link."""
        self._least_bytes = WINDOW_BYTES_MAX if stays_open else WINDOW_BYTES_MIN
        self._size_bytes, self._least_delay_s = float(self._least_bytes), math.inf
        self._delays_s: collections.deque[float] = collections.deque(maxlen=RECENT_CHUNKS)

    def next_chunk(self, open_bytes: int, left_bytes: int) -> int:
        """Returns how many bytes to ask for now, if so many have not arrived yet."""
        chunk = min(max(int(self._size_bytes) // 8, CHUNK_BYTES_MIN), CHUNK_BYTES_MAX, left_bytes)
        return chunk if open_bytes + chunk <= self._size_bytes else 0

    def arrived(self, size_bytes: int, delay_s: float, is_urgent: bool) -> None:
        """Adapts the size to a chunk that has arrived `delay_s` after it was asked for."""
        self._least_delay_s = min(self._least_delay_s, delay_s)
        target_s = 1.5 * self._least_delay_s + (URGENT_QUEUE_S if is_urgent else QUEUE_S)
        self._delays_s.append(delay_s)
        if delay_s > target_s:      # a queue delays all chunks, but a busy machine only some
            delay_s = max(min(self._delays_s), target_s)
        change = size_bytes * min(max(target_s / max(delay_s, 1e-6) - 1, -0.5), 1)
        self._size_bytes = min(max(self._size_bytes + change, self._least_bytes), WINDOW_BYTES_MAX)


class Pull:
    """Receives a stream of a known size. Its chunks have numbers, from 0 on."""

    def __init__(self, size_bytes: int, window: Window, ask: Callable[[int, int], None],
                 take: Callable[[int], bytes]) -> None:
        """ask: tells the sender a chunk's number and size. take: waits for that chunk."""
        self.unasked_bytes, self.open_bytes = size_bytes, 0
        self._window, self._ask, self._take = window, ask, take
        self._asked: collections.deque[tuple[int, float]] = collections.deque()     # size, time
        self._taken_count = 0

    @property
    def is_done(self) -> bool:
        return not (self.unasked_bytes or self.open_bytes)

    def ask(self) -> None:
        """Asks for as many chunks as the window allows."""
        while size_bytes := self._window.next_chunk(self.open_bytes, self.unasked_bytes):
            self._ask(self._taken_count + len(self._asked), size_bytes)
            self._asked.append((size_bytes, time.monotonic()))
            self.unasked_bytes -= size_bytes
            self.open_bytes += size_bytes

    def take(self, is_urgent: bool = False) -> bytes:
        """Waits for the next chunk. It is shorter than asked if the sender's stream has ended."""
        chunk, (size_bytes, asked_s) = self._take(self._taken_count), self._asked.popleft()
        self._taken_count += 1
        self.open_bytes -= size_bytes
        self._window.arrived(size_bytes, time.monotonic() - asked_s, is_urgent)
        return chunk

    def drain(self) -> None:
        """Drops the chunks that are under way, so that another stream can follow on their line."""
        for number in range(len(self._asked)):
            self._take(self._taken_count + number)
