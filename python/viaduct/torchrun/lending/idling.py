"""Decides whether a site idles, and what would help. No I/O and no clock."""
from __future__ import annotations

from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

from .deal import Shape, deal, longest_s
from .pace import FIRST_GAIN

IDLE_SHARE, IDLE_S = 0.2, 0.2   # of a step, and at least


class Times(NamedTuple):
    """Has the times of one site in each of the same steps."""

    busy_s: Sequence[float]     # without the waits for other sites
    step_s: Sequence[float]


class Idling(NamedTuple):
    fast: int       # sites
    slow: int
    busy_s: tuple[float, ...]
    step_s: float

    @property
    def share(self) -> float:
        return (self.busy_s[self.slow] - self.busy_s[self.fast]) / self.step_s


def find(sites: Sequence[Times]) -> Idling | None:
    """Finds a site that idles in nearly all steps. A save may lie in one of them."""
    busy_s = tuple(median(each.busy_s) for each in sites)
    fast, slow = busy_s.index(min(busy_s)), busy_s.index(max(busy_s))
    step_s = median(sites[slow].step_s)
    idle_s = sorted(sites[slow].busy_s)[1] - sorted(sites[fast].busy_s)[-2]
    if busy_s[fast] <= 0 or idle_s < max(IDLE_S, IDLE_SHARE * step_s):
        return None
    return Idling(fast, slow, busy_s, step_s)


def gain(idling: Idling, shape: Shape) -> float:
    """Returns the share of a step that lending would save, or 0 if it would not begin."""
    batch_s = [each / shape.size for each in idling.busy_s]
    share = (max(idling.busy_s) - longest_s(shape, deal(shape, batch_s), batch_s)) / idling.step_s
    return share if share >= FIRST_GAIN else 0.0
