"""Which parameter server relays a message. All ranks of a start find the same. No I/O, no torch."""
from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import NamedTuple

from .place import Place

HERE = -1   # in place of a line: a message of a rank to itself


class Server(NamedTuple):
    """An entry of Link.servers()."""

    slot: int
    site: int       # its index in the spec
    site_name: str
    instance: int
    address: str    # "": it is not running
    public: bool    # other sites can dial it, unlike a server of a joined site


class Line(NamedTuple):
    """A connection. Urgent messages have their own, so that no buffer holds them up."""

    server: Server
    urgent: bool


def _between(servers: Sequence[Server], sites: Sequence[int], sender: int,
             receiver: int) -> list[Server]:
    """The receiver's site comes first, because a message for several ranks then crosses once.

    A site that takes no part in the start may be gone, so it comes last. It is then a hub.
    """
    order = [receiver, sender, *sites, *(server.site for server in servers)]
    usable = [each for each in servers if each.public or each.site == sender == receiver]
    site = min((each.site for each in usable), key=order.index)
    return [each for each in usable if each.site == site]


class Relays:
    """The lines of one rank. Lists by site have the order of `place.sites`."""

    def __init__(self, place: Place, servers: Sequence[Server]) -> None:
        self._place = place
        self.lines: list[Line] = []
        sites = [site.number for site in place.sites]
        self._own = own = sites[place.site]
        self._site_of = [i for i, site in enumerate(place.sites) for _ in range(site.ranks)]
        self._lines_to = [self._add(_between(servers, sites, own, site)) for site in sites]
        self.lines_from = [self._add(_between(servers, sites, site, own)) for site in sites]

    def _add(self, servers: list[Server]) -> list[int]:
        """The urgent line, then the others."""
        lines = [Line(servers[0], True), *(Line(server, False) for server in servers)]
        self.lines += [line for line in lines if line not in self.lines]
        return [self.lines.index(line) for line in lines]

    def check(self, rank: int) -> None:
        if not 0 <= rank < len(self._site_of):
            raise ValueError(f"a world of {len(self._site_of)} ranks has no rank {rank}")

    def split(self, to: Sequence[int], urgent: bool) -> dict[tuple[int, ...], list[int]]:
        """The receivers, by the lines that lead to them."""
        if len(to) > len(self._site_of):
            raise ValueError(f"{len(to)} receivers in a world of {len(self._site_of)} ranks")
        found: dict[tuple[int, ...], list[int]] = {}
        for rank in to:
            self.check(rank)
            lines = self._lines_to[self._site_of[rank]]
            lines = [HERE] if rank == self._place.rank else lines[:1] if urgent else lines[1:]
            found.setdefault(tuple(lines), []).append(rank)
        return found

    def first(self, key: bytes, count: int) -> int:
        """Which of so many lines a message takes. A row goes on with the next ones."""
        # With the sender's rank, because the ranks of a site often send under one key.
        return (zlib.crc32(key) + self._place.rank) % count

    def crossings(self, line: int, to: Sequence[int]) -> int:
        """How often such a message leaves this rank's site."""
        if line != HERE and self.lines[line].server.site != self._own:
            return 1
        return sum(self._site_of[rank] != self._site_of[self._place.rank] for rank in to)
