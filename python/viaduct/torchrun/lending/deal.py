"""Decides how many micro-batches of a step each rank computes, and which ones travel. No I/O.

Every rank makes these decisions for itself, from the same numbers.
"""
from __future__ import annotations

import bisect
import itertools
from collections.abc import Sequence
from typing import NamedTuple

Totals = tuple[int, ...]    # the micro-batches that each site computes in a step


class Shape(NamedTuple):
    """Describes a step without lending."""

    ranks: tuple[int, ...]      # of each site
    size: int                   # the micro-batches of one rank
    is_alike: bool = False      # a site's ranks must compute equally many
    least: int = 1              # that a rank keeps

    @property
    def equal(self) -> Totals:
        return tuple(ranks * self.size for ranks in self.ranks)


class Loan(NamedTuple):
    lender: int
    position: int       # in the lender's step
    borrower: int


def longest_s(shape: Shape, totals: Totals, batch_s: Sequence[float]) -> float:
    """Returns how long the last rank computes. batch_s: for one micro-batch, at each site."""
    return max(-(-total // ranks) * seconds
               for total, ranks, seconds in zip(totals, shape.ranks, batch_s))


def _fit_freely(shape: Shape, most: Sequence[int], batch_s: Sequence[float]) -> Totals | None:
    room = [count * ranks for count, ranks in zip(most, shape.ranks)]
    totals = [min(pair) for pair in zip(room, shape.equal)]
    left = sum(shape.equal) - sum(totals)
    for site in sorted(range(len(totals)), key=batch_s.__getitem__):
        taken = min(left, room[site] - totals[site])
        totals[site], left = totals[site] + taken, left - taken
    return None if left else tuple(totals)


def _fit_alike(shape: Shape, most: Sequence[int]) -> Totals | None:
    """Returns totals with equal counts for a site's ranks and none above `most`, or None."""
    left = sum(shape.equal)
    choices = [sorted(range(shape.least, min(count, left // ranks) + 1),
                      key=lambda each: abs(each - shape.size))
               for count, ranks in zip(most, shape.ranks)]
    sums = [1]
    for counts, ranks in zip(choices, shape.ranks):
        reached = 0
        for count in counts:
            reached |= sums[-1] << count * ranks
        sums.append(reached)
    if not sums.pop() >> left & 1:
        return None
    totals: list[int] = []
    for counts, ranks, before in reversed(list(zip(choices, shape.ranks, sums))):
        totals.insert(0, next(count * ranks for count in counts
                              if count * ranks <= left and before >> left - count * ranks & 1))
        left -= totals[0]
    return tuple(totals)


def deal(shape: Shape, batch_s: Sequence[float]) -> Totals:
    """Returns totals with which the last rank ends earliest. Equal shares win a tie."""
    if shape.size <= shape.least:
        return shape.equal
    worst_s = longest_s(shape, shape.equal, batch_s)
    ends = [[count * seconds for count in range(1, min(int(worst_s / seconds) + 1,
                                                       sum(shape.equal) // ranks) + 1)]
            for seconds, ranks in zip(batch_s, shape.ranks)]

    def fit(limit_s: float) -> Totals | None:
        most = [bisect.bisect_right(each, limit_s) for each in ends]
        if min(most) < shape.least:
            return None
        return _fit_alike(shape, most) if shape.is_alike else _fit_freely(shape, most, batch_s)

    limits = sorted({end for each in ends for end in each if end < worst_s})
    best, low, high = shape.equal, 0, len(limits)
    while low < high:
        middle = (low + high) // 2
        if totals := fit(limits[middle]):
            best, high = totals, middle
        else:
            low = middle + 1
    return best


def counts(shape: Shape, totals: Totals) -> list[int]:
    """Returns what each rank computes. A site's first ranks also log and save, and get less."""
    return [(total + index) // ranks
            for total, ranks in zip(totals, shape.ranks) for index in range(ranks)]


def loans(shape: Shape, totals: Totals) -> list[Loan]:
    """Returns the micro-batches that travel, the earliest first.

    A rank keeps its last one, with which the framework sums the gradients. If it keeps more, it
    keeps its first one too, at which DDP and local steps make their calls.
    """
    each = counts(shape, totals)
    lent = sorted((position + (count > 1), rank) for rank, count in enumerate(each)
                  for position in range(shape.size - count))
    turns = sorted((turn, rank) for rank, count in enumerate(each)
                   for turn in range(count - shape.size))
    return [Loan(lender, position, borrower)
            for (position, lender), (_, borrower) in zip(lent, turns)]


def first_ranks(shape: Shape) -> list[int]:
    return [0, *itertools.accumulate(shape.ranks[:-1])]
