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


class _Way(NamedTuple):
    """The servers between two sites, and this rank's lines to them."""

    servers: list[Server]
    urgent: int
    bulk: dict[Server, int]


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
    """The lines of one rank. Lists by site have the order of `place.sites`.

    A rank of a site with `lines` connects to only so many servers of each other site. Two ranks use
    the servers that both have. If there is none, all their messages take the urgent line.
    """

    def __init__(self, place: Place, servers: Sequence[Server], is_main: bool = True) -> None:
        """is_main: for the program's calls. Otherwise only a site's first rank sends much."""
        self._place, self._is_main = place, is_main
        self.lines: list[Line] = []
        sites = [site.number for site in place.sites]
        self._own = own = sites[place.site]
        self._site_of = [i for i, site in enumerate(place.sites) for _ in range(site.ranks)]
        self._dialled = {server.site for server in servers if server.public}
        self._firsts = [place.ranks_of(site).start for site in range(len(sites))]
        self._lines_to = [self._add(_between(servers, sites, own, site)) for site in sites]
        self._lines_from = [self._add(_between(servers, sites, site, own)) for site in sites]

    def _servers_of(self, rank: int, servers: list[Server]) -> list[Server]:
        """Ranks with the same slice of a sum begin at the same server, also at unequal sites."""
        site = self._place.sites[self._site_of[rank]]
        if not site.lines or servers[0].site == site.number:
            return servers
        index = rank - self._firsts[self._site_of[rank]]
        count = site.lines if self._is_main else int(index == 0)
        first = index * len(servers) // site.ranks
        return [each for i, each in enumerate(servers) if (i - first) % len(servers) < count]

    def _add(self, servers: list[Server]) -> _Way:
        own = self._servers_of(self._place.rank, servers)
        lines = [Line(servers[0], True), *(Line(server, False) for server in own)]
        self.lines += [line for line in lines if line not in self.lines]
        return _Way(servers, self.lines.index(lines[0]),
                    {line.server: self.lines.index(line) for line in lines[1:]})

    def _bulk_lines(self, way: _Way, rank: int) -> list[int]:
        return [way.bulk[each] for each in self._servers_of(rank, way.servers) if each in way.bulk]

    def lines_from(self, rank: int) -> list[int]:
        """The lines that can bring a message of that rank."""
        way = self._lines_from[self._site_of[rank]]
        return [way.urgent, *self._bulk_lines(way, rank)]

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
            way = self._lines_to[self._site_of[rank]]
            lines = ([] if urgent else self._bulk_lines(way, rank)) or [way.urgent]
            found.setdefault((HERE,) if rank == self._place.rank else tuple(lines), []).append(rank)
        return found

    def is_dialled(self, rank: int) -> bool:
        return self._place.sites[self._site_of[rank]].number in self._dialled

    def common_line(self, ranks: Sequence[int], turn: int) -> int:
        """The line to a server that all these ranks have, if they meet at a third site."""
        way = self._lines_to[self._site_of[next(r for r in ranks if r != self._place.rank)]]
        lines = sorted(set.intersection(*({*self._bulk_lines(way, rank)} for rank in ranks)),
                       key=lambda line: self.lines[line].server.slot)
        return lines[turn % len(lines)] if lines else way.urgent

    def first(self, key: bytes, count: int) -> int:
        """Which of so many lines a message takes. A row goes on with the next ones."""
        # With the sender's rank, because the ranks of a site often send under one key.
        return (zlib.crc32(key) + self._place.rank) % count

    def crossings(self, line: int, to: Sequence[int]) -> int:
        """How often such a message leaves this rank's site."""
        if line != HERE and self.lines[line].server.site != self._own:
            return 1
        return sum(self._site_of[rank] != self._site_of[self._place.rank] for rank in to)
