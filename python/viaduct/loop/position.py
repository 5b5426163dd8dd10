"""Where the script stands in its loops, and the way back there after a restart. Pure.

A restarted script runs from its first line. Loops that were over yield nothing, and the loop of the
seal begins at its index. Values that the script gathered on the way there are kept in the label.
"""
from __future__ import annotations

from typing import Any, TypeVar

from ..common.checkpoint.labels import Place

STEPS, EPOCHS, MANUAL = "steps", "epochs", "begin_step"
T = TypeVar("T")


class Position:
    """`goal`: what describe() gave at the seal, until the script is back there."""

    def __init__(self, goal: Place | None = None) -> None:
        self.goal = goal
        self.kind: str | None = None     # of the loop that is under way
        self.last_kind: str | None = None   # also when it is over
        self.loop = 0                       # counts the loops that the script has entered
        self.count: int | None = None
        self.at = 0
        self.last_step: int | None = None   # where a framework will end its loop
        self.broke = False                  # the script has left the last loop early
        self.first_steps: list[int] = []    # of each loop
        self._in_body = False               # behind the first batch of an epoch, or in a step
        self._gathered: dict[str, list[object]] = {"outside": [], "epoch": []}
        self._calls = {"outside": 0, "epoch": 0}
        self._first_at: dict[str, int] = {}

    def begin_first_loop_at(self, *, step: int, epoch: int) -> None:
        """For a new run that continues another one."""
        self._first_at = {STEPS: step, EPOCHS: epoch}

    def reach_goal(self) -> None:
        self.goal = None

    def describe(self, final: bool) -> Place:
        """For a label. A framework's loop is still under way at the end if it stopped early."""
        unfinished = final and self.kind is not None
        return {"loop": self.loop, "at": self.at + (unfinished and self.kind == EPOCHS),
                "count": self.count, "final": final, "broke": unfinished or self.broke,
                "first_steps": list(self.first_steps),
                "gathered": {scope: list(kept) for scope, kept in self._gathered.items()}}

    def enter(self, kind: str, count: int | None, step: int = 0) -> int | None:
        """The first index of a loop; None: the goal lies behind this loop."""
        self.kind, self.count, self.at, self.broke = kind, count, 0, False
        self.loop, self.last_kind = self.loop + 1, kind
        goal = self.goal
        self.first_steps = list(goal["first_steps"]) if goal else [*self.first_steps, step]
        if goal and self.loop < goal["loop"]:
            self.kind = None
            return None
        if goal and goal["broke"] and count is not None and count == goal["count"]:
            self.at = count
        elif goal:
            self.at = goal["at"]
        elif self.loop == 1:
            self.at = self._first_at.get(kind, 0)
        return self.at

    def begin(self, at: int) -> None:
        """An epoch or a step."""
        self.at, self._in_body = at, self.kind != EPOCHS
        self._gathered["epoch"], self._calls["epoch"] = [], 0

    def begin_body(self) -> None:
        """The epoch has asked for its first batch."""
        self._in_body = True

    def end(self, at: int, broke: bool = False) -> None:
        """at: the index with which a longer run would go on."""
        self.kind, self.at, self.broke, self._in_body = None, at, broke, False

    def is_last(self, step: int) -> bool:
        """Whether no epoch or step of the loop follows the present one."""
        return step == self.last_step or (self.count is not None and self.at + 1 >= self.count)

    def _scope(self) -> str | None:
        return "outside" if self.kind is None else None if self._in_body else "epoch"

    def is_repeated(self) -> bool:
        """Whether a restart may come through this place on the way to its goal."""
        return self._scope() is not None

    def recall(self) -> Any:
        """On the way to the goal: the result that this run.gather() had at first."""
        scope = self._scope()
        assert self.goal
        kept = self.goal["gathered"][scope] if scope else []
        if scope is None or self._calls[scope] >= len(kept):
            raise RuntimeError(
                "after a restart the script calls run.mean() or run.gather() more often before its "
                "loop's step than it did at first. Make such calls depend only on the epoch.")
        return self.note(kept[self._calls[scope]])

    def note(self, result: T) -> T:
        """Keeps the result of a run.gather() that a restart would come through."""
        scope = self._scope()
        if scope:
            self._gathered[scope].append(result)
            self._calls[scope] += 1
        return result
