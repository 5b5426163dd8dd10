"""When a checkpoint by time is due. No torch.

Only a site's first rank keeps the time. It says so in an exchange, so all sites save the same step.
"""
from __future__ import annotations

import contextlib
import time
from pathlib import Path


class Timer:
    """A file in shared memory has the time of the last checkpoint, so restarts do not delay one."""

    def __init__(self, path: str, every_s: int) -> None:
        self._path, self._every_s = Path(path), every_s
        try:
            self._since_s = min(float(self._path.read_text()), time.monotonic())
        except (OSError, ValueError):
            self.reset()

    @property
    def is_due(self) -> bool:
        return time.monotonic() - self._since_s >= self._every_s

    def reset(self) -> None:
        """A checkpoint begins."""
        self._since_s = time.monotonic()
        with contextlib.suppress(OSError):      # the next seal reports memory that is full
            self._path.write_text(repr(self._since_s))
