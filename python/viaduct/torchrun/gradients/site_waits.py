"""Stops the time limits at a site while one of its ranks waits for the other sites' weights.

A rank that saves alone waits until the slowest site has reached its step, which may take a whole
round. Its neighbours wait for it meanwhile, and must not take that for a hang. It tells the site's
first rank, which tells the others only when the first such wait begins, and when the last ends.
"""
from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence

from ...common.messages.mail import ANYONE, Mail, WorldLost
from ...common.messages.place import Place
from ..group.observers import Observer

OF_RANK, OF_SITE = b"outer/waits/rank", b"outer/waits/site"


class SiteWaits(Observer):
    def __init__(self, place: Place, mail: Mail) -> None:
        self._mail, self._ranks = mail, list(place.ranks_of(place.site))
        self._is_first = place.rank == self._ranks[0]
        self._count = 0     # of the site's waits, at its first rank
        self._is_open, self._ended_s = False, 0.0

    def _tell(self, ranks: Sequence[int], key: bytes, begins: bool) -> None:
        with contextlib.suppress(WorldLost):        # the wait itself reports that
            self._mail.send(ranks, key, bytes([begins]), urgent=True)

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        self._tell(self._ranks[:1], OF_RANK, True)
        try:
            yield
        finally:
            self._tell(self._ranks[:1], OF_RANK, False)

    def look(self) -> None:
        """Takes the messages about waits that begin or end. One thread calls it again and again."""
        try:
            while self._is_first and (found := self._mail.take(ANYONE, OF_RANK, 0)):
                begins = found[1] == b"\1"
                self._count += 1 if begins else -1
                if self._count == int(begins):
                    self._tell(self._ranks, OF_SITE, begins)
            while found := self._mail.take(self._ranks[0], OF_SITE, 0):
                self._ended_s, self._is_open = time.monotonic(), found[1] == b"\1"
        except WorldLost:
            self._is_open = False

    def excused_until_s(self) -> float:
        return time.monotonic() if self._is_open else self._ended_s

    def expects_files(self) -> bool:
        """Gives more time to PyTorch's own groups inside the site, for the calls that follow."""
        return self._is_open
