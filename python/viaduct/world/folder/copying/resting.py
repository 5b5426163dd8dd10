"""Notes which state of the folder a rank has outlived without a step. It runs in each parent.

A kill closes the files that it has torn. So only a rank that still lives shows that they are whole.
"""
from __future__ import annotations

import contextlib
import threading

from ... import processes
from ..exchange.journal import Journal
from ..live import board

LOOK_S = 0.2


def note_rests(journal: Journal, rank: int, node: str, ended: threading.Event) -> None:
    """node: the value of board.VARIABLE."""
    words, before, noted = board.map_words(node), None, None
    while not ended.wait(LOOK_S):
        batch, is_open = divmod(words[board.STATE], 2)      # before the sign of life
        moment, name, _ = journal.count_of(rank)
        now = (moment, batch) if processes.runs(name) and not is_open else None
        if now and now == before != noted:      # a rank that trains fast gets no note
            with contextlib.suppress(OSError):      # a full disk shows in another place
                journal.set_rest(rank, noted := now)
        before = now
