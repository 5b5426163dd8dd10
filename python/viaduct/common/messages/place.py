"""Where a rank stands in one start of the world. No torch."""
from __future__ import annotations

import json
import os
from typing import NamedTuple

VARIABLE = "VIADUCT_PLACE"


class Site(NamedTuple):
    """A site that takes part in this start."""

    name: str
    number: int     # its index in the spec
    ranks: int
    nodes: int = 1
    lines: int = 0  # how many servers of another site each rank uses for large messages; 0: all


class Place(NamedTuple):
    """Ranks are counted site by site, in the order of `sites`."""

    start: int      # 63 bits; the same on all ranks of a start, and on none of another
    sites: tuple[Site, ...]
    rank: int
    store_host: str     # where the site's first rank may serve a TCPStore
    store_port: int
    servers: str = ""   # how this rank reaches the parameter servers; only post.py reads it

    @property
    def size(self) -> int:
        return sum(site.ranks for site in self.sites)

    @property
    def site(self) -> int:
        """The index of this rank's site in `sites`."""
        return self.site_of(self.rank)

    def ranks_of(self, site: int) -> range:
        first = sum(each.ranks for each in self.sites[:site])
        return range(first, first + self.sites[site].ranks)

    def site_of(self, rank: int) -> int:
        for site in range(len(self.sites)):
            if rank in self.ranks_of(site):
                return site
        raise ValueError(f"a world of {self.size} ranks has no rank {rank}")

    def describe(self, rank: int) -> str:
        return f"rank {rank} (site {self.sites[self.site_of(rank)].name})"

    def encode(self) -> str:
        """The value of VARIABLE."""
        return json.dumps(self._asdict())


def from_environment() -> Place:
    fields = json.loads(os.environ[VARIABLE])
    return Place(**{**fields, "sites": tuple(Site(*site) for site in fields["sites"])})
