"""How many steps lie between two seals of a run with GPUs. Pure; stepping/pace.py measures.

The interval is limited, because a restart repeats its steps, and each synchronous step adds its sum
to the journal. The first seals of a process come in each step: they measure the cost, and show the
coordinator that a restarted site makes progress. So does the seal after a loss that is not finite,
because the coordinator counts such steps by their seals.

All sites have one interval. With one for each, they would have no seal in common when all servers
die.
"""
from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

SHARE = 0.01                        # of the time, for seals
MOST_STEPS, MOST_S = 500, 600       # that a restart repeats
JOURNAL_BYTES_PER_S = 2e9           # assumed, for a write into a file that has its pages
SMALL_JOURNAL_BYTES = 64 << 20      # a journal may be as large as this, or as a seal


class Costs(NamedTuple):
    """Of one rank."""

    seal_s: float
    step_s: float           # without seals
    seal_bytes: int
    step_sum_bytes: int     # what a step adds to the journal
    last_sum_bytes: int     # the part of that which a seal after the step would spare
    room_bytes: float = math.inf    # free memory that the journal may take


class Wish(NamedTuple):
    """What a rank tells the others, in steps."""

    wanted: int
    most: int


def wish(costs: Costs, is_held: bool = False) -> Wish:
    """is_held: a checkpoint still reads the slot that the next seal needs."""
    if costs.last_sum_bytes / JOURNAL_BYTES_PER_S >= costs.seal_s:
        return Wish(1, 1)
    step_s = max(costs.step_s, 1e-6)
    journal_bytes = min(max(costs.seal_bytes, SMALL_JOURNAL_BYTES), costs.room_bytes)
    most = max(1, int(min(MOST_STEPS, MOST_S / step_s,
                          journal_bytes / max(costs.step_sum_bytes, 1))))
    return Wish(most if is_held else math.ceil(costs.seal_s / (SHARE * step_s)), most)


def interval(wishes: Sequence[Sequence[int] | None]) -> int:
    """All wait for the slowest seal. None: a rank on CPUs that has not yet heard of a GPU."""
    told = [each or Wish(1, 1) for each in wishes]
    return min(max(wanted for wanted, _ in told), min(most for _, most in told))
