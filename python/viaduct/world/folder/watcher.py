"""Notes before each step of a rank which state the folder has (see cuts.py). No torch."""
from __future__ import annotations

import os
import time
from collections.abc import Iterable, Mapping
from typing import Callable

from . import cuts, stored
from .journal import MARKS_KEPT, Journal
from .live import board, writers

THREAD_PATIENCE_S = 60  # a thread that changes nothing for so long is not inside a save
HOLD_MAX_S = 300        # half of NCCL's timeout
HOLD_SHARE, HOLD_BURST_S = 0.01, 5.0
FLUSH_S = 0.5
EXTRAS_KEPT = 2

Chunks = Callable[[], Iterable[bytes]]


class Watcher:
    def __init__(self, journal: Journal, rank: int, extras: Mapping[str, Chunks],
                 node: str = "") -> None:
        """Opens the node's board and the rank's counter.

        node: the value of board.VARIABLE, if it is not that of this process.
        """
        self._journal, self._rank, self._extras = journal, rank, extras
        self.board = board.Board(node or os.environ[board.VARIABLE], len(journal.start.sites))
        self._counter = os.open(journal.counter(rank), os.O_WRONLY | os.O_CREAT, 0o600)
        self._marks: list[tuple[int, str]] = []
        self._clock, self._moment = cuts.Clock(), 0
        self._events = self._saves = 0      # the board's words at the last step
        self._flushed_s = self._active_s = self._began_s = time.monotonic()
        self._held_s = 0.0

    def before_step(self, step: int, calls: int = 0) -> None:
        """Notes in the journal which state the folder has before this step.

        step: how many the run has made. calls: of the whole world, in this start.
        """
        last, self._moment = self._moment, self._clock.moment(step, calls)
        now_s, words = time.monotonic(), self.board.words
        saver, is_stale = self._saver(now_s), self.board.is_stale()
        # Extra state needs the exact step of a save, also of one on another node.
        is_wanted = words[board.WANTS_STEP] or (self._extras and words[board.HAS_OTHER_NODES])
        if (is_stale or is_wanted) and not saver and self._rank == words[board.KEEPER]:
            self.board.ask("learn", step)
        elif is_stale:
            self.board.ask("step", step)
        number, is_open = divmod(words[board.STATE], 2)
        doubt = f"a thread is in {saver}()" if saver else "a file is open for writing" * is_open
        if self._saves != words[board.SAVES]:
            self._saves = words[board.SAVES]
            self.write_extras(step)
        state = "" if doubt else str(number)
        is_new = not self._marks or self._marks[-1][1] != state
        if is_new:
            # The rank has not looked at the moments between its steps.
            gap = [(last + 1, "")] if self._marks and last + 1 < self._moment else []
            self._marks = [*self._marks, *gap, (self._moment, state)][-MARKS_KEPT:]
            self._journal.set_marks(self._rank, self._marks, doubt)
        os.pwrite(self._counter, self._moment.to_bytes(8, "little"), 0)
        if is_new or (self._journal.start.nodes > 1 and now_s - self._flushed_s >= FLUSH_S):
            os.close(os.dup(self._counter))     # NFS sends it now
            self._flushed_s = now_s
        if is_new and state:
            self._obey_hold(now_s)

    def _saver(self, now_s: float) -> str:
        """Names the function in which another thread saves, if one does."""
        code, events = writers.saving_thread(), self.board.words[board.EVENTS]
        if not code or events != self._events:
            self._active_s, self._events = now_s, events
        return code.co_name if code and now_s - self._active_s <= THREAD_PATIENCE_S else ""

    def _obey_hold(self, now_s: float) -> None:
        """Pauses the rank during a hold, for a limited time.

        The parent asks for it when a save was overwritten before it could copy it.
        """
        hold = self._journal.hold()
        if hold and self._held_s < HOLD_BURST_S + HOLD_SHARE * (now_s - self._began_s):
            while self._journal.hold() == hold and time.monotonic() - now_s < HOLD_MAX_S:
                time.sleep(0.01)
            self._held_s += time.monotonic() - now_s

    def write_extras(self, step: int) -> None:
        for name, chunks in self._extras.items():
            made = stored.write_file(self._journal.folder / f".extra-{self._rank}", chunks())
            made.replace(made.with_name(f"extra.{step}.{self._moment}.{name}{made.suffix}"))
            for old in [path for _, _, its, path in self._journal.extras()
                        if its == name][:-EXTRAS_KEPT]:
                old.unlink(missing_ok=True)
