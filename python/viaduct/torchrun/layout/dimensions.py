"""Adds up what the ranks of one site have counted, and compares the program's dimensions. Pure.

A dimension is a set of groups with the same name and the same distances between their ranks.

Each further call counts as many bytes. Tensor parallelism may have few bytes, but each of its calls
would wait for the link.
"""
from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ...common.messages.place import Place
from ...common.size_text import size_text

USES_MAX, NAME_CHARS_MAX, AMOUNT_MAX = 32, 64, 1e18
SHOWN_MAX = 4
GAIN_MIN, SAVED_BYTES_MIN = 2, 1e6
CALL_BYTES = 30e6       # a further call may wait as long as these need: 25 ms at 10 Gbit/s


class Use(NamedTuple):
    """Holds what one rank has seen of one group in a step.

    For a group inside the site, the bytes are those that it would send if it spanned the sites.
    """

    name: str
    ranks: tuple[int, ...]
    site_bytes: float = 0       # cross once for all members at the site, as a sum does
    sent_bytes: float = 0       # cross for this rank alone
    received_bytes: float = 0
    calls: float = 0
    time_share: float = 0


class Dimension(NamedTuple):
    name: str
    groups: list[tuple[int, ...]]
    crosses: bool
    size_bytes: float       # of the site in a step, in the busier direction
    calls: float
    time_share: float


def encode(uses: Sequence[Use]) -> bytes:
    return json.dumps(sorted(uses, key=lambda use: -max(
        use.site_bytes, use.sent_bytes, use.received_bytes))[:USES_MAX]).encode()


def decode(body: bytes, world_size: int) -> list[Use]:
    """Returns the uses in a message, or none if it is damaged."""
    try:
        uses = [Use(str(name)[:NAME_CHARS_MAX], tuple(map(int, ranks)), *map(float, amounts))
                for name, ranks, *amounts in json.loads(body)[:USES_MAX]]
        is_sound = all(0 <= min(use.ranks) <= max(use.ranks) < world_size
                       and all(0 <= amount < AMOUNT_MAX for amount in use[2:]) for use in uses)
    except (ValueError, TypeError, LookupError, OverflowError, RecursionError):
        return []
    return uses if is_sound else []


def crossing_bytes(call: str, whole_bytes: int, members: int, sites: int) -> float:
    """Returns what a site would send for a collective whose members lay evenly at the sites.

    whole_bytes: the larger of one rank's input and output.
    """
    call, far = call.replace("_", ""), 1 - 1 / sites
    if "alltoall" in call:
        return whole_bytes * far * members / sites
    if "gather" in call or "scatter" in call:
        return whole_bytes * far
    return whole_bytes


def _distances(ranks: Sequence[int]) -> frozenset[int]:
    first = min(ranks)
    return frozenset(rank - first for rank in ranks)


def add_up(uses: Iterable[Use], place: Place) -> list[Dimension]:
    """Returns the dimensions, the one with the most bytes first."""
    alike: dict[tuple[str, bool, frozenset[int]], list[Use]] = defaultdict(list)
    for use in uses:
        crosses = place.site_of(min(use.ranks)) != place.site_of(max(use.ranks))
        alike[use.name, crosses, _distances(use.ranks)].append(use)
    found = []
    for (name, crosses, _), seen in alike.items():
        groups = sorted({use.ranks for use in seen})
        size_bytes = sum(max(use.site_bytes for use in seen if use.ranks == ranks)
                         for ranks in groups)
        size_bytes += max(sum(use.sent_bytes for use in seen),
                          sum(use.received_bytes for use in seen))
        if not crosses:     # then the other sites' groups of this kind would reach this site too
            size_bytes *= len(place.sites)
        found.append(Dimension(name, groups, crosses, size_bytes, max(use.calls for use in seen),
                               max(use.time_share for use in seen)))
    return sorted(found, key=lambda each: -each.size_bytes)


def _title(dimension: Dimension, place: Place) -> str:
    ranks, count = dimension.groups[0], len(dimension.groups)
    listed = ", ".join(map(str, ranks if len(ranks) <= 4 else (*ranks[:2], "...", ranks[-1])))
    who = ("the group of all ranks" if len(ranks) == place.size else
           f"groups like ranks {listed}" if count > 1 else f"the group of ranks {listed}")
    return f"'{dimension.name}' ({who})" if dimension.name else who


def description(dimensions: Sequence[Dimension], place: Place) -> str:
    """Returns the line about what crosses, or nothing if no group does."""
    parts = [f"{size_text(each.size_bytes)} for {_title(each, place)}, during "
             f"{100 * each.time_share:.0f} % of the time" for each in dimensions if each.crosses]
    if len(parts) > SHOWN_MAX:
        parts[SHOWN_MAX:] = [f"less for {len(parts) - SHOWN_MAX} more"]
    return f"per step, the link carries {'; '.join(parts)}" if parts else ""


def is_much_less(size_bytes: float, other_bytes: float) -> bool:
    """Returns whether the saving per step is worth another layout."""
    return size_bytes <= min(other_bytes / GAIN_MIN, other_bytes - SAVED_BYTES_MIN)


def advice(dimensions: Sequence[Dimension], place: Place) -> str:
    """Names a dimension inside the sites that would cross much more cheaply, if there is one."""
    now = [each for each in dimensions if each.crosses]
    now_bytes, now_calls = sum(each.size_bytes for each in now), sum(each.calls for each in now)
    choices = []
    for other in dimensions:
        members = len(other.groups[0])
        if other.crosses or members % len(place.sites) or any(
                site.ranks != members * len(other.groups) for site in place.sites):
            continue
        # A group that shares two ranks with one of this dimension may cross with it.
        then = [each for each in dimensions
                if len(_distances(each.groups[0]) & _distances(other.groups[0])) > 1]
        then_bytes = sum(each.size_bytes for each in then)
        cost = then_bytes + CALL_BYTES * max(sum(each.calls for each in then) - now_calls, 0)
        if is_much_less(cost, now_bytes):
            choices.append((cost, then_bytes, other, next(one for one in now if one not in then)))
    if not choices:
        return ""
    _, then_bytes, cheaper, dearer = min(choices, key=lambda choice: choice[0])
    return (f"the link carries {size_text(now_bytes)} per step. That would be about "
            f"{size_text(then_bytes)} if {_title(cheaper, place)} crossed it instead of "
            f"{_title(dearer, place)}. Make that dimension the first of the mesh, so that its "
            "ranks lie farthest apart.")
