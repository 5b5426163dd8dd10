"""Notes which state of the folder a rank has outlived without a step, and without an error.

A kill or an exception closes the file that it has torn. So only a rank that goes on in good order
shows that its closed files are whole. No torch.

Rank 0 makes no such note during a warm-up before it loads its save. A program that has ignored its
save must stop before a copy takes its new one.
"""
from __future__ import annotations

import contextlib
import sys
import threading
import time

from ... import frames
from ..exchange.journal import Journal
from ..live import board

LOOK_S = 0.2


def _may_be_failing(trainer: int) -> bool:
    """Returns whether that thread or the main one has ended, or deals with an exception."""
    main = threading.main_thread()
    return (hasattr(sys, "last_value") or not main.is_alive()
            or not {trainer, main.ident} <= frames.threads_without_exception())


class Rests:
    def __init__(self, journal: Journal, rank: int, node: board.Board) -> None:
        self._journal, self._rank, self._words = journal, rank, node.words
        self._step: tuple[int, int, int] | None = None      # its moment, saves and thread
        self._before: tuple[int, int] | None = None
        self._noted: tuple[int, int] | None = None

    def begin_step(self, moment: int, saves: int) -> None:
        """Notes that a step begins. saves: the board's word before this step."""
        self._step = moment, saves, threading.get_ident()

    def suspend(self) -> None:
        """Notes nothing until the next step."""
        self._step = None

    def look(self) -> None:
        batch, is_open = divmod(self._words[board.STATE], 2)    # before the signs of order
        before, self._before = self._before, None
        if is_open or not (step := self._step) or (now := (step[0], batch)) == self._noted:
            return
        if now != before:       # a rank that trains fast gets no note
            self._before = now
        elif self._words[board.SAVES] == step[1] or not _may_be_failing(step[2]):
            with contextlib.suppress(OSError):      # a full disk shows in another place
                self._journal.set_rest(self._rank, now)
                self._noted = now

    def start(self) -> None:
        def follow() -> None:
            while True:
                time.sleep(LOOK_S)
                self.look()

        threading.Thread(target=follow, name="viaduct-rests", daemon=True).start()
