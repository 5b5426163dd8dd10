"""Finds settings of the optimizer that come from a loop counter, or that the servers drop."""
from __future__ import annotations

import math
from typing import Any

from ..optimizer import rules_of
from ..steps import Steps
from .base import Check, Tell, Turn

SCHEDULED = ("lr", "weight_decay", "momentum", "betas")
CHANGES_NEEDED = 5      # in successive steps, before a schedule counts as written by hand
JUMP = 3                # times the change in the steps that follow
USE_STEP = "Compute the value from run.step."

Values = tuple[float, ...]


def values_of(optimizer: Any) -> Values:
    found: list[float] = []
    for group in optimizer.param_groups:
        for key in SCHEDULED:
            value = group.get(key)
            for item in value if isinstance(value, (tuple, list)) else [value]:
                if hasattr(item, "__float__"):
                    found.append(float(item))
    return tuple(found)


def is_geometric(series: list[Values]) -> bool:
    """As after `lr *= 0.99`, which needs no counter: the run keeps and rewinds the groups."""
    return all(math.isclose(a * c, b * b, rel_tol=1e-5)
               for i in range(len(series) - 2) for a, b, c in zip(*series[i:i + 3]))


def begins_with_jump(series: list[Values]) -> bool:
    for values in zip(*series):
        changes = [abs(b - a) for a, b in zip(values, values[1:])]
        if min(changes[2:]) > 0 and max(changes[:2]) > JUMP * max(changes[2:]):
            return True
    return False


class Counter(Check):
    """A counter of the script counts turns instead of steps, and begins anew after a restart."""

    def __init__(self, tell: Tell, steps: Steps) -> None:
        super().__init__(tell)
        self._steps = steps
        self.step_was_read = False      # run.step, by the script
        self._stepped = False
        self._after: dict[int, Values] = {}     # by step of this exchange: after its first turn
        self._exchange = -1
        self._series: list[Values] = []         # of successive steps, each unlike the one before
        self._last_step = -1
        self._schedules = b""
        self._after_restart: list[Values] | None = None

    def begin(self, turn: Turn) -> None:
        self._stepped = False
        if self._steps.now.step != self._exchange:
            self._exchange, self._after = self._steps.now.step, {}
        if turn.number == 0 and turn.step:
            self._after_restart = [values_of(self._steps.optimizer)]

    def step(self, turn: Turn, weighted: bool) -> None:
        self._stepped = True
        if turn.step <= self._last_step:
            return
        self._last_step = turn.step
        used = values_of(self._steps.optimizer)
        self._check_restart(used)
        if not self.step_was_read:
            self._check_by_hand(used)

    def _check_restart(self, used: Values) -> None:
        if self._after_restart is None:
            return
        self._after_restart.append(used)
        if len(self._after_restart) == CHANGES_NEEDED:
            if begins_with_jump(self._after_restart) and self._schedules_rest():
                self.tell("counter_restarted", "the learning rate or another setting of the "
                          "optimizer jumped after a restart. A step counter of the script begins "
                          f"anew in each process, and so does a schedule that uses it. {USE_STEP}")
            self._after_restart = None
        else:
            self._schedules = self._steps.schedules()

    def _schedules_rest(self) -> bool:
        """Whether no scheduler has moved since the last call. The run follows those that do."""
        before, self._schedules = self._schedules, self._steps.schedules()
        return before == self._schedules

    def _check_by_hand(self, used: Values) -> None:
        if self._after_restart is not None:     # it compares the schedulers' state now
            return
        if not self._series or used == self._series[-1] or not self._schedules_rest():
            self._series = [used]
            return
        self._series = [*self._series[-CHANGES_NEEDED:], used]
        # One odd change may be the floor of a decay.
        if len(self._series) > CHANGES_NEEDED and not (is_geometric(self._series[:3])
                                                       or is_geometric(self._series[-3:])):
            self.tell("own_counter", "the script sets the learning rate or another setting of "
                      "the optimizer in each step, but never reads run.step. Its own step counter "
                      f"begins anew after a restart, and so does the schedule. {USE_STEP}")

    def end(self, turn: Turn) -> None:
        if not self._stepped:
            return
        after = values_of(self._steps.optimizer)
        first = self._after.setdefault(turn.step, after)
        if first != after and not any(map(math.isnan, after)):
            self.tell("own_counter", "the learning rate or another setting of the optimizer "
                      "differs between iterations of one step. One step takes several iterations "
                      "of the loop, so a step counter of the script runs too fast, and so does "
                      f"the schedule. {USE_STEP}")


class DroppedOptions(Check):
    """The servers learn the kind of the optimizer at viaduct.join, and never get its state."""

    def __init__(self, tell: Tell, steps: Steps) -> None:
        super().__init__(tell)
        self._steps = steps

    def step(self, turn: Turn, weighted: bool) -> None:
        optimizer, joined = self._steps.optimizer, self._steps.rules
        if not joined.momentum and any(group.get("momentum") for group in optimizer.param_groups
                                       if "betas" not in group):
            self.tell("dropped_momentum", "the momentum of SGD is dropped: it was 0 at "
                      "viaduct.join, and the script or a scheduler such as OneCycleLR set it "
                      "later. Pass a momentum to the optimizer's constructor.")
        if not turn.watched:
            return
        if turn.step == 0 and any(optimizer.state.values()):
            self.tell("dropped_moments", "the optimizer has moments, from load_state_dict() or "
                      "from earlier steps. They are dropped: the parameter servers begin with "
                      "none.")
        try:
            same = rules_of(optimizer)._replace(momentum=joined.momentum) == joined
        except ValueError:
            same = False
        if not same:
            self.tell("dropped_option", "the script changed an option of the optimizer after "
                      "viaduct.join, such as nesterov, amsgrad or maximize. The parameter servers "
                      "ignore that. Pass it to the optimizer's constructor.")
