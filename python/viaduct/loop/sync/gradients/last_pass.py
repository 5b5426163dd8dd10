"""Guesses which backward pass outside no_sync is the last before run.average(). Pure."""
from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

MISSES_MAX = 3              # in a row; each has cost a second sum
Report = tuple[int, bool]   # of a rank: its passes, and whether its early means still hold


class Guess(NamedTuple):
    """Equal on all ranks."""

    last: int = 0       # counted from 1; 0: none
    misses: int = 0


NEVER = Guess(0, MISSES_MAX)


def is_hit(reports: Sequence[Report | None]) -> bool:
    return all(report and report[1] for report in reports)


def next_guess(guess: Guess, reports: Sequence[Report | None]) -> Guess:
    """A step is like the one before. Ranks with different passes would wait for each other."""
    passes, *others = {report[0] if report else None for report in reports}
    if others or guess == NEVER:
        return NEVER
    if not passes:
        return guess
    misses = 0 if is_hit(reports) else guess.misses + (0 < guess.last <= passes)
    return NEVER if misses == MISSES_MAX else Guess(passes, misses)
