"""Holds a rank after a step: for the copy of a save, and for its end. No torch."""
from __future__ import annotations

import contextlib
import os
import signal
import time
from pathlib import Path
from typing import Callable

from ...common.rehearsal.files import read_json, write_json
from .. import channel
from ..folder.files.entries import Listing
from ..saving import chances
from . import files, saves

LOOK_S = 0.02
# A save in the background may need further steps, so a rank only slows down for its copy.
PAUSE_S, PAUSES = 3.0, 12
QUICK_LISTING_S, LISTING_SHARE = 0.02, 0.1
AFTER_UPDATE: list[Callable[[], None]] = []


class Pace:
    def __init__(self, start: Path, rank: int, root: str) -> None:
        self._halt, self._progress = start / files.HALT, start / files.PROGRESS.format(rank)
        self._root = root
        self._listing: Listing | None = None
        self._pauses, self._next_listing_s = 0, 0.0

    def before_update(self) -> None:
        """Looks for a new save. A quick program would end before that has its copy."""
        if self._halt.exists() or time.monotonic() < self._next_listing_s:
            return
        began_s = time.thread_time()
        before, self._listing = self._listing, saves.in_folder(self._root)
        if before not in (None, self._listing):
            self._pauses = PAUSES
        if (cost_s := time.thread_time() - began_s) > QUICK_LISTING_S:
            self._next_listing_s = time.monotonic() + cost_s / LISTING_SHARE

    def after_update(self, step: int) -> None:
        for listener in AFTER_UPDATE:
            listener()
        progress = {"step": step, "name": channel.own_name(), "has_saved": self._pauses > 0}
        write_json(self._progress, progress)
        until_s = time.monotonic() + PAUSE_S * (self._pauses > 0)
        self._pauses -= 1
        while not self._halt.exists() and time.monotonic() < until_s:
            time.sleep(LOOK_S)
        if step < read_json(self._halt, step + 1):
            return
        chances.withdraw()
        with contextlib.suppress(ValueError):       # it is not the main thread
            signal.signal(signal.SIGTERM, signal.SIG_DFL)   # a handler would wait for the next step
        write_json(self._progress, {**progress, "has_halted": True})
        parent = os.getppid()
        while os.getppid() == parent and self._halt.exists():
            time.sleep(LOOK_S)
        os._exit(1)
