"""Who is in a group, and at which site. Pure."""
from __future__ import annotations

import hashlib
from collections.abc import Sequence

from ....common.messages.place import Place


class Members:
    """Lists a group's members, which are its ranks, by site. A site is an index of `by_site`."""

    def __init__(self, place: Place, ranks: Sequence[int], name: str) -> None:
        """Sorts the members by site.

        ranks: of the world, in the group's order. name: of no other group of this start.
        """
        self.ranks, self.own, self._place = tuple(ranks), list(ranks).index(place.rank), place
        homes = [place.site_of(rank) for rank in ranks]
        self.by_site = [[member for member, at in enumerate(homes) if at == home]
                        for home in sorted(set(homes))]
        self.site_of = {member: site for site, there in enumerate(self.by_site) for member in there}
        self.site = self.site_of[self.own]
        self.here = self.by_site[self.site]
        self.at = self.here.index(self.own)
        self.other_sites = [site for site in range(len(self.by_site)) if site != self.site]
        self.key = hashlib.sha256(repr((name, self.ranks)).encode()).hexdigest()[:24]

    def __len__(self) -> int:
        return len(self.ranks)

    def describe(self, member: int) -> str:
        return self._place.describe(self.ranks[member])

    def check(self, member: int, role: str) -> None:
        if not 0 <= member < len(self):
            raise RuntimeError(f"viaduct: invalid {role} rank {member} in a group of {len(self)}")
