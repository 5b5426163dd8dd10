"""Notes before each step of a rank which state the folder has (see cuts.py). No torch."""
from __future__ import annotations

import os
import time
from collections.abc import Iterable, Mapping
from typing import Callable

from ... import channel
from ..exchange.journal import MARKS_KEPT, OPEN, Count, Journal
from ..files import stored
from ..live import board
from ..saves import cuts
from .background import Background
from .resting import Rests

HOLD_MAX_S = 300        # half of NCCL's timeout
HOLD_SHARE, HOLD_BURST_S = 0.01, 5.0
FLUSH_S = 0.5
EXTRAS_KEPT = 2

Chunks = Callable[[], Iterable[bytes]]


class Watcher:
    def __init__(self, journal: Journal, rank: int, extras: Mapping[str, Chunks],
                 background: Background | None = None, node: str = "") -> None:
        """Opens the node's board and the rank's counter.

        background: one that has followed the jobs since before the first step.
        node: the value of board.VARIABLE, if it is not that of this process.
        """
        self._journal, self._rank, self._extras = journal, rank, extras
        self.board = board.Board(node or os.environ[board.VARIABLE], len(journal.start.sites))
        self._counter = os.open(journal.counter(rank), os.O_WRONLY | os.O_CREAT, 0o600)
        self._marks: list[tuple[int, str]] = []
        self._clock, self._moment = cuts.Clock(), 0
        self._marked = 0    # the last moment whose mark is in the journal
        self.background = background or Background(journal, rank, os.environ[channel.VARIABLE])
        self.rests = Rests(journal, rank, self.board)
        self._changes = 0       # those of the background, at the last step
        self._saves = 0     # the board's word at the last step
        self._noted = "", 0     # the doubt and the count of saves in the journal
        self._flushed_s = self._began_s = time.monotonic()
        self._held_s = 0.0

    def before_step(self, step: int, calls: int = 0,
                    on_save: Callable[[], None] = lambda: None) -> None:
        """Notes in the journal which state the folder has before this step.

        step: how many the run has made. calls: of the whole world, in this start.
        on_save: is called before the first step after a save.
        """
        self.rests.suspend()
        last, self._moment = self._moment, self._clock.moment(step, calls)
        now_s, words = time.monotonic(), self.board.words
        # In this order, because a save may end between the two looks.
        self.background.begin_step(step, self._moment)
        changes, (saver, running) = self.background.changes, self.background.awaited()
        is_stale = self.board.is_stale()
        # Extra state needs the exact step of a save, also of one on another node.
        is_wanted = words[board.WANTS_STEP] or (self._extras and words[board.HAS_OTHER_NODES])
        if (is_stale or is_wanted) and not saver and self._rank == words[board.KEEPER]:
            self.board.ask("learn", step)
        elif is_stale:
            self.board.ask("step", step)
        number, is_open = divmod(words[board.STATE], 2)
        if self._saves != words[board.SAVES]:
            self._saves = words[board.SAVES]
            saver = saver or self.background.awaited()[0]   # or begin
            self.write_extras(step)
            on_save()
        doubt = OPEN if is_open else saver and (
            f"the thread or process of rank {self._rank} that has written {saver} has not ended")
        state = "" if doubt else str(number)
        is_new = not self._marks or self._marks[-1][1] != state or self._changes != changes
        self._changes = changes
        if is_new:
            # The rank has not looked at the moments between its steps.
            gap = [(last + 1, "")] if self._marks and last + 1 < self._moment else []
            self._marks = [*self._marks, *gap, (self._moment, state)][-MARKS_KEPT:]
        if is_new or (doubt and self._noted != (doubt, self.background.saves)):
            self._noted = doubt, self.background.saves
            self._journal.set_marks(self._rank, self._marks, *self._noted)
        self._marked = self._moment
        os.pwrite(self._counter, Count(self._marked, running).encode(), 0)
        if is_new or (self._journal.start.nodes > 1 and now_s - self._flushed_s >= FLUSH_S):
            os.close(os.dup(self._counter))     # NFS sends it now
            self._flushed_s = now_s
        if is_new and state:
            self._obey_hold(now_s)
        words[board.BEGUN] = max(words[board.BEGUN], self._moment + 1)
        self.rests.begin_step(self._moment, self._saves)

    def before_end(self) -> None:
        """Notes the jobs as they are now. What the program writes from now on needs a step."""
        self.rests.suspend()
        self.background.catch_up()
        os.pwrite(self._counter, Count(self._marked, self.background.awaited()[1]).encode(), 0)
        os.close(os.dup(self._counter))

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
