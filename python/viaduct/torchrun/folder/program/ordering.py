"""Lets a program's calls between sites order the files. Their token is the site's clock."""
from __future__ import annotations

import os
from collections.abc import Sequence

from ....common import locks
from ....common.messages.place import Place
from ...group.observers import Observer, Treatment
from ..exchange.journal import Journal
from ..live import board
from . import writes


class Ordering(Observer):
    def __init__(self, place: Place, journal: Journal, is_rank: bool = True) -> None:
        """Opens the node's board. is_rank: this process trains, unlike a child that only saves."""
        self._place, self._counting = place, locks.lock()
        self._board = board.Board(os.environ[board.VARIABLE], len(place.sites))
        self._has_other_disks = len(set(journal.start.disks)) > 1
        self._tells_traffic = is_rank and place.rank == journal.start.ranks[0]
        self.calls = 0      # of the whole world
        if self._has_other_disks and not writes.is_preloaded():
            self._board.ask("bare", os.environ.get(board.PATHS, "").count("\n"))

    def crosses(self, ranks: Sequence[int], call: str, size_bytes: int,
                treatment: Treatment | None) -> None:
        if len(ranks) == self._place.size and not call.startswith(("send", "recv")):
            with self._counting:
                self.calls += 1

    def departs(self) -> str:
        return " ".join(map(str, self._board.clock())) if self._has_other_disks else ""

    def arrives(self, token: str) -> None:
        clock = list(map(int, token.split()))
        if len(clock) != len(self._place.sites) or min(clock) < 0:
            raise ValueError("a message of another rank is damaged")
        self._board.reach(clock)

    def receives(self, change: int) -> None:
        if self._tells_traffic:
            with self._counting:
                self._board.words[board.RECEIVES] += change

    def excused_until_s(self) -> float:
        return self._board.excused_until_s()

    def expects_files(self) -> bool:
        return bool(self._board.words[board.EXPECTS_FILES])
