"""How long each step of a program takes, and how much of that it waits for the link. No torch.

The program notes its clocks in a ring of words that its parent maps too.
"""
from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator
from typing import Callable

from ..common import locks
from ..common.timing import Times

RING_STEPS, ROW_WORDS = 256, 3      # a row: the step, the time, and the link's time so far
RING_BYTES = 8 * RING_STEPS * ROW_WORDS


class LinkClock:
    """Measures the time in which any thread waits for another site."""

    def __init__(self) -> None:
        self._spent_ns = self._read_ns = 0
        self._thread = threading.local()
        self.forget_threads()

    def forget_threads(self) -> None:
        self._lock, self._waits = locks.lock(), 0

    def _advance(self, more_waits: int) -> tuple[int, int]:
        with self._lock:
            now_ns = time.monotonic_ns()
            self._spent_ns += now_ns - self._read_ns if self._waits else 0
            self._read_ns, self._waits = now_ns, self._waits + more_waits
            return now_ns, self._spent_ns

    @property
    def is_aside(self) -> bool:
        return getattr(self._thread, "is_aside", False)

    @contextlib.contextmanager
    def aside(self) -> Iterator[None]:
        """Leaves out the waits of this thread, and of the calls that it begins in the block."""
        before, self._thread.is_aside = self.is_aside, True
        try:
            yield
        finally:
            self._thread.is_aside = before

    def waiting(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext() if self.is_aside else self

    def __enter__(self) -> None:
        self._advance(1)

    def __exit__(self, *_: object) -> None:
        self._advance(-1)

    def wait_since(self, began_ns: int) -> Callable[[], object]:
        """Counts a wait that has begun already, and returns what ends it."""
        with self._lock:
            if not self._waits:
                self._read_ns = max(self._read_ns, began_ns)
            self._waits += 1
        return lambda: self._advance(-1)

    def spent_ns(self) -> int:
        return self._advance(0)[1]

    def note(self, ring: memoryview, step: int) -> None:
        at = step % RING_STEPS * ROW_WORDS
        ring[at] = 0
        ring[at + 1], ring[at + 2] = self._advance(0)
        ring[at] = step


link_clock = LinkClock()
os.register_at_fork(after_in_child=link_clock.forget_threads)


def _reading(ring: memoryview, step: int) -> Times | None:
    at = step % RING_STEPS * ROW_WORDS
    noted, now_ns, link_ns = ring[at:at + ROW_WORDS]
    is_whole = noted == ring[at] == step > 0
    return Times((now_ns - link_ns) / 1e9, 0.0, 0.0, link_ns / 1e9) if is_whole else None


def read(ring: memoryview, after: int, last: int) -> Iterator[tuple[int, Times]]:
    """Yields each of these steps whose beginning and end are in the ring, with its times."""
    for step in range(max(after, last - RING_STEPS) + 1, last + 1):
        if (began := _reading(ring, step - 1)) and (ended := _reading(ring, step)):
            yield step, ended.since(began)
