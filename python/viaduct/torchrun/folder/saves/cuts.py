"""Finds the steps at which no save was under way. No I/O.

Before each step, each rank notes the number of the last batch of changes at its disk. The first
rank that comes to a step sees nothing that was written after it, and the last sees all that was
written before it. So if all ranks of a disk have seen the same, that is exactly what was written
before the step: a cut.

Ranks may make different numbers of steps, as with uneven inputs, but they make the same calls of
the whole world. So a step's number here is its moment: see Clock.
"""
from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

_STEP_BITS = 27
LAST_MOMENT = 1 << 62       # of a save after which the ranks have ended


class Clock:
    """Numbers a rank's steps by its calls of the whole world, and its steps since the last one."""

    def __init__(self) -> None:
        self._calls = self._step = 0

    def moment(self, step: int, calls: int) -> int:
        if calls != self._calls:
            self._calls, self._step = calls, step
        return (calls << _STEP_BITS) + step - self._step


class Span(NamedTuple):
    """Describes the steps after which the folder had this state."""

    first: int
    last: int
    state: str
    is_over: bool   # a rank has seen a change since


def spans_of(marks: Sequence[tuple[int, str]], step: int) -> list[Span]:
    """Returns the spans of a rank at this step.

    marks: from which step it saw which state; empty: it is unsure.
    """
    ends = [first - 1 for first, _ in marks[1:]]
    return [Span(first, min(last, step), state, i < len(ends))
            for i, ((first, state), last) in enumerate(zip(marks, [*ends, step]))
            if state and first <= step]


def agreed(observers: Sequence[list[Span]]) -> list[Span]:
    """Returns the spans that all observers have seen alike."""
    def both(ours: list[Span], theirs: list[Span]) -> list[Span]:
        return [Span(max(a.first, b.first), min(a.last, b.last), a.state, a.is_over or b.is_over)
                for a in ours for b in theirs
                if a.state == b.state and a.first <= b.last and b.first <= a.last]
    return functools.reduce(both, observers)


def cuts(sites: Sequence[list[Span]], disks: Sequence[int]) -> list[int]:
    """Returns one step for each finished state, the newest first. disks: by site."""
    by_disk = [agreed([spans for spans, its in zip(sites, disks) if its == disk])
               for disk in set(disks)]
    found = []
    for step in sorted({span.first for spans in by_disk for span in spans}, reverse=True):
        around = [span for spans in by_disk for span in spans if span.first <= step <= span.last]
        if len(around) == len(by_disk) and not _is_split(around, step):
            found.append(step)
    return found


def batches_at(sites: Sequence[list[Span]], disks: Sequence[int], cut: int) -> list[int]:
    """Returns how many batches of changes each site had made at a cut."""
    return [next(int(span.state) for span in spans if span.first <= cut <= span.last)
            if disks[site] == site else 0 for site, spans in enumerate(sites)]


def _is_split(around: list[Span], step: int) -> bool:
    """Returns whether one disk changed at this step and another after it, perhaps in one save.

    Without calls of the whole world, ranks with uneven inputs have different moments.
    """
    last = max(span.last for span in around if span.first == step)
    return any(span.first < step and span.is_over and span.last < last for span in around)


class Position(NamedTuple):
    """Describes how far a site's folder has come.

    A site that shares an earlier one's disk has only spans.
    """

    disk: int
    spans: list[Span]
    batch: int                  # the last one with state
    saves: dict[str, int]       # the files that it has saved since its last copy, with their batch
    opened: list[str]


def position_of(row: Sequence[Any]) -> Position:
    return Position(*row)._replace(spans=[Span(*span) for span in row[1]])


def opened(sites: Sequence[Position]) -> list[str]:
    return [path for each in sites for path in each.opened]


def unproven(sites: Sequence[Position]) -> list[str]:
    """Returns the files of a save that is under way, or that no cut has followed."""
    spans, disks = [each.spans for each in sites], [each.disk for each in sites]
    found = cuts(spans, disks)
    clock = batches_at(spans, disks, found[0]) if found else [0] * len(sites)
    return opened(sites) + [path for each, proven in zip(sites, clock)
                            for path, batch in each.saves.items() if batch > proven]
