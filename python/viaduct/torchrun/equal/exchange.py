"""Carries probes between the sites' counterparts, beside the program's calls. No torch.

A collective would hang when the ranks make different numbers of steps.
"""
from __future__ import annotations

import contextlib
from collections import deque

from ...common import locks
from ...common.messages.mail import ANYONE, URGENT_BYTES_MAX, Mail, WorldLost
from ...common.messages.place import Place
from ...consistency.facts import Notice
from . import probes
from .probes import Probe

KEY = b"equal/probe"
KEPT_MAX = 256      # probes that wait for those of other sites


def counterparts(place: Place) -> list[int]:
    """Returns the other sites' ranks at this index. In equal replicas, they hold the same part."""
    index = place.ranks_of(place.site).index(place.rank)
    return [place.ranks_of(at)[index] for at, site in enumerate(place.sites)
            if at != place.site and index < site.ranks]


class Exchange:
    """Exchanges and compares probes with the counterparts.

    Both sites of a pair compare, since either may end first. The run shows equal texts once.
    """

    def __init__(self, place: Place, mail: Mail, notice: Notice) -> None:
        self._place, self._mail, self._notice = place, mail, notice
        self._others = counterparts(place)
        self.outbox: deque[Probe] = deque(maxlen=KEPT_MAX)
        self._kept: dict[tuple[str, int], dict[int, Probe]] = {}
        self._lock = locks.lock()

    def turn(self) -> None:
        """Sends the outbox, and compares what has arrived. It waits for no other rank."""
        with self._lock, contextlib.suppress(WorldLost):
            while self.outbox:
                probe = self.outbox.popleft()
                self._mail.send(self._others, KEY, probes.encode(probe)[:URGENT_BYTES_MAX], True)
                self._add(self._place.site, probe)
            while message := self._mail.take(ANYONE, KEY, 0):
                with contextlib.suppress(ValueError):
                    self._add(self._place.site_of(message[0]), probes.decode(message[1]))

    def _add(self, site: int, probe: Probe) -> None:
        by_site = self._kept.setdefault((probe.subject, probe.number), {})
        by_site[site] = probe
        for pair in (sorted([site, other]) for other in sorted(by_site) if other != site):
            if self._place.site in pair:
                names = [self._place.sites[each].name for each in pair]
                for kind, text in probes.notices(names, by_site[pair[0]], by_site[pair[1]]):
                    self._notice(kind, text)
        if len(self._kept) > KEPT_MAX:
            del self._kept[next(iter(self._kept))]
