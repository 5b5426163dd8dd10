"""Decides how many bytes of files may be on the link. No I/O and no clock.

The window follows the delay, so files fill an idle link without a queue in which calls would wait.
"""
from __future__ import annotations

import collections
import math

WINDOW_BYTES_MIN, WINDOW_BYTES_MAX = 1 << 18, 1 << 26
CHUNK_BYTES_MIN, CHUNK_BYTES_MAX = 1 << 16, 1 << 20
RECENT_CHUNKS = 32
QUEUE_S, URGENT_QUEUE_S = 0.03, 0.25
PERIOD_S, SHARE = 2.0, 0.1      # files get this share of a link that gradients would fill


class Window:
    def __init__(self) -> None:
        self._size_bytes, self._least_delay_s = float(WINDOW_BYTES_MIN), math.inf
        self._delays_s: collections.deque[float] = collections.deque(maxlen=RECENT_CHUNKS)

    def next_chunk(self, open_bytes: int, left_bytes: int) -> int:
        """Returns how many bytes to ask for now, if so many have not arrived yet."""
        chunk = min(max(int(self._size_bytes) // 8, CHUNK_BYTES_MIN), CHUNK_BYTES_MAX, left_bytes)
        return chunk if open_bytes + chunk <= self._size_bytes else 0

    def arrived(self, size_bytes: int, delay_s: float, is_urgent: bool) -> None:
        self._least_delay_s = min(self._least_delay_s, delay_s)
        target_s = 1.5 * self._least_delay_s + (URGENT_QUEUE_S if is_urgent else QUEUE_S)
        self._delays_s.append(delay_s)
        if delay_s > target_s:      # a queue delays all chunks, but a busy machine only some
            delay_s = max(min(self._delays_s), target_s)
        change = size_bytes * min(max(target_s / max(delay_s, 1e-6) - 1, -0.5), 1)
        self._size_bytes = min(max(self._size_bytes + change, WINDOW_BYTES_MIN), WINDOW_BYTES_MAX)


def must_yield(is_link_busy: bool, now_s: float) -> bool:
    return is_link_busy and now_s % PERIOD_S > SHARE * PERIOD_S
