"""Finds changes of weights through .data, which PyTorch does not count and the run undoes."""
from __future__ import annotations

from ..steps import Steps
from .base import Check, Tell, Turn

EVERY_STEPS = 100       # a comparison reads all weights


class ChangedWeights(Check):
    """steps.py refuses what it finds in turns 1, 2, 4, 8 and so on. A clamp may bite later."""

    def __init__(self, tell: Tell, steps: Steps) -> None:
        super().__init__(tell)
        self._steps = steps
        self._compared_step = -1
        self._stepped = False

    def step(self, turn: Turn, weighted: bool) -> None:
        self._stepped = True

    def end(self, turn: Turn) -> None:
        stepped, self._stepped = self._stepped, False
        now = self._steps.now
        due = (turn.step + 1) % EVERY_STEPS == 0 or turn.step + 1 == now.steps
        if not (due and stepped) or turn.step == self._compared_step:
            return
        self._compared_step = turn.step
        names = self._steps.changed_names()
        if names:
            self.tell("changed_weights", f"the script changes '{names[0]}' itself, as by "
                      ".data.clamp_(). That has no effect: only optimizer.step() changes weights, "
                      "at the parameter servers. Apply the limit in forward().")
