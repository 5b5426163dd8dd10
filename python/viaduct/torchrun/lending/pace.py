"""Decides from the sites' measured times when the shares change. No I/O and no clock.

New shares must bring a part of their predicted gain, or the earlier shares return. A site that
keeps only one micro-batch cannot be measured, because its time includes the sum of the gradients.
So the sites then make a few steps with equal shares from time to time.
"""
from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from .deal import Shape, Totals, deal, longest_s

FIRST_GAIN = 0.10       # of a step's time, for lending to begin
FURTHER_GAIN = 0.03     # for other shares while it lasts
KEPT_PROMISE = 1 / 3    # of a predicted gain, or the change is taken back
WINDOW_STEPS, WINDOW_STEPS_MAX = 3, 48
REST_STEPS = 1000       # after a change that was taken back
BLIND_STEPS = 200       # without a measure of some site, until equal shares give one again


class Report(NamedTuple):
    """Has the medians of one site over a window of steps."""

    batch_s: float      # one micro-batch without its waits; 0: none could be measured
    step_s: float


class _Trial(NamedTuple):
    totals: Totals      # before the change
    step_s: float       # what a step may take after it


class Pace:
    """Decides the shares. batch_s: the times by which they were dealt before a restart, if any."""

    def __init__(self, shape: Shape, batch_s: Sequence[float] = ()) -> None:
        self._shape, self.batch_s = shape, tuple(batch_s)
        self.totals = deal(shape, batch_s) if batch_s else shape.equal
        self.window_steps = WINDOW_STEPS    # until the next reports
        self.has_given_up = False           # at the last reports
        self._trial: _Trial | None = None
        self._blind_steps = 0

    def hear(self, reports: Sequence[Report]) -> None:
        """Takes each site's report about a window with the present totals."""
        shape, step_s = self._shape, max(each.step_s for each in reports)
        trial, self._trial = self._trial, None
        self.has_given_up = trial is not None and step_s > trial.step_s
        if trial and self.has_given_up:
            self.totals, self.window_steps = trial.totals, REST_STEPS
            return
        is_blind = not all(each.batch_s for each in reports)
        self._blind_steps = self._blind_steps + self.window_steps if is_blind else 0
        if self._blind_steps >= BLIND_STEPS:
            self.totals, self.window_steps = shape.equal, WINDOW_STEPS
            return
        self.window_steps = min(2 * self.window_steps, WINDOW_STEPS_MAX)
        batch_s = tuple(each.batch_s or before
                        for each, before in zip(reports, self.batch_s or [0.0] * len(reports)))
        if not all(batch_s):
            return
        self.batch_s, best = batch_s, deal(shape, batch_s)
        gain_s = longest_s(shape, self.totals, batch_s) - longest_s(shape, best, batch_s)
        if best == shape.equal:
            self.totals = best
        elif gain_s >= step_s * (FIRST_GAIN if self.totals == shape.equal else FURTHER_GAIN):
            self._trial = _Trial(self.totals, step_s - KEPT_PROMISE * gain_s)
            self.totals, self.window_steps = best, WINDOW_STEPS
