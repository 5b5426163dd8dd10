"""How busy the machine's cores are."""
from __future__ import annotations

import os
from collections import deque
from pathlib import Path

WINDOW = 10     # samples


class Load:
    def __init__(self) -> None:
        self.cores = os.cpu_count() or 1
        self._recent: deque[int] = deque(maxlen=WINDOW)

    def sample(self) -> float:
        """Threads per core that want to run now, at least 1. The caller does not count."""
        threads = int(Path("/proc/loadavg").read_text().split()[3].split("/")[0]) - 1
        self._recent.append(threads)
        return max(1.0, threads / self.cores)

    def has_idle_core(self) -> bool:
        """In at least half of a whole window of samples."""
        idle = sum(threads < self.cores for threads in self._recent)
        return len(self._recent) == WINDOW and 2 * idle >= WINDOW
