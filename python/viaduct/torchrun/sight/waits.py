"""Finds the ranks that others wait for, from the calls that each rank has begun. Pure.

The comparison runs only while no step ends. So it costs a step nothing, and a slow link blames no
rank. A rank that reports nothing counts as behind, because it may hang while it holds the GIL.
"""
from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

COUNTS_MAX = 64


class Count(NamedTuple):
    """How many calls a rank has begun in one group. A rank that tells none has begun none."""

    group: str
    members: int    # one bit for each rank of the world
    calls: int
    is_waiting: bool
    may_wait: bool = False      # it waits only if a member tells of fewer calls


def bits_of(ranks: Iterable[int]) -> int:
    return sum(1 << rank for rank in set(ranks))


def encode(counts: Sequence[Count]) -> str:
    return json.dumps([[group, f"{members:x}", *rest] for group, members, *rest
                       in sorted(counts, key=lambda each: -each.calls)[:COUNTS_MAX]])


def decode(text: str | bytes) -> list[Count]:
    """Returns no counts for a damaged text."""
    try:
        return [Count(str(group), abs(int(members, 16)), int(calls), *map(bool, flags))
                for group, members, calls, *flags in json.loads(text)[:COUNTS_MAX]]
    except (ValueError, TypeError, LookupError, OverflowError, RecursionError):
        return []


def awaited_by(counts: Mapping[int, Sequence[Count]]) -> dict[int, int]:
    """Maps each waiting rank to the bits of the members that have not begun its call."""
    ranks_at: dict[str, dict[int, int]] = defaultdict(lambda: defaultdict(int))
    for rank, own in counts.items():
        for each in own:
            ranks_at[each.group][each.calls] |= 1 << rank
    awaited: dict[int, int] = defaultdict(int)
    for rank, own in counts.items():
        for each in own:
            told = ranks_at[each.group]
            there = sum(bits for calls, bits in told.items() if calls >= each.calls)
            needed = each.members if each.is_waiting else sum(told.values()) if each.may_wait else 0
            if each.calls and needed & ~there:
                awaited[rank] |= needed & ~there
    return dict(awaited)


def causes(awaited: Mapping[int, int], size: int) -> set[int]:
    """Returns the awaited ranks that do not wait themselves, or else all of a deadlock."""
    bits = 0
    for each in awaited.values():
        bits |= each
    ranks = {rank for rank in range(size) if bits >> rank & 1}
    return ranks - awaited.keys() or ranks
