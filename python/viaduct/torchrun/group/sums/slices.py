"""Decides which member of each site carries which elements of a large call. Pure.

The plan depends only on the sizes of the call and of the sites, so another site may have CPUs.

A slice is divided further wherever a slice of another site ends. Sites may differ in size and in
their devices, and a codec must see the same pieces at each.
"""
from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from ..transport.members import Members
from .sections import ALIGN_ELEMS

SMALL_BYTES_MAX = 1 << 20       # up to here, more messages would cost more than they save


class Lane(NamedTuple):
    """Names the elements of a site's row that one member of each site carries."""

    name: int       # the same at all sites
    begin: int
    end: int
    peers: Sequence[int]        # by site


class Plan(NamedTuple):
    """Divides the row of one section."""

    widths: Sequence[int]       # of the slices of the members at this site
    lanes: Sequence[Lane]       # they divide the slice of this member, in the order of their names


def is_large(size_bytes: int) -> bool:
    return size_bytes > SMALL_BYTES_MAX


def at_first(members: Members, elements: int) -> list[int]:
    """Returns the widths of a small call, which the site's first member carries alone."""
    return [elements] + [0] * (len(members.here) - 1)


def _begins(count: int, elements: int) -> list[int]:
    """Returns where the slices begin. NCCL needs equal ones, so the last also takes the rest."""
    width = elements // count // ALIGN_ELEMS * ALIGN_ELEMS
    return [at * width for at in range(count)]


def evenly(members: Members, elements: int) -> Plan:
    """Plans an all_reduce. A lane ends wherever a slice of any site ends."""
    begins = [_begins(len(there), elements) for there in members.by_site]
    own, at = [*begins[members.site], elements], members.at
    cuts = sorted({cut for cut in itertools.chain(*begins, [elements])
                   if own[at] <= cut <= own[at + 1]})
    return Plan([end - begin for begin, end in zip(own, own[1:])], [
        Lane(begin, begin, end, [there[bisect.bisect_right(its, begin) - 1]
                                 for there, its in zip(members.by_site, begins)])
        for begin, end in zip(cuts, cuts[1:])])


class Carriers:
    """Plans the calls that have a part for each member.

    A member carries its own part, and the members of a site take those of other sites in turn.
    """

    def __init__(self, members: Members) -> None:
        self._members = members
        turns = [itertools.cycle(there) for there in members.by_site]
        self._of = [[owner if site == members.site_of[owner] else next(turn)
                     for site, turn in enumerate(turns)] for owner in range(len(members))]

    def in_row(self, owners: Iterable[int]) -> list[int]:
        """Sorts members as their parts lie in this site's row."""
        return sorted(owners, key=lambda owner: (self._of[owner][self._members.site], owner))

    def plan(self, elements: Mapping[int, int]) -> Plan:
        """Returns a lane for each part that this member carries, named after its owner."""
        members, lanes, begin = self._members, [], 0
        widths = dict.fromkeys(members.here, 0)
        for owner in self.in_row(elements):
            peers, count = self._of[owner], elements[owner]
            widths[peers[members.site]] += count
            if members.own in peers and count:
                lanes.append(Lane(owner, begin, begin + count, peers))
            begin += count
        return Plan(list(widths.values()), lanes)
