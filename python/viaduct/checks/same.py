"""For the earlier interface: tells the run what this rank trains with (facts.py)."""
from __future__ import annotations

from typing import Any

from ..consistency import data_survey, facts
from ..consistency.first_values import FirstValues
from ..steps import Steps
from .base import Check, Tell, Turn


class SameData:
    """A script may call run.loader in each epoch, and then perhaps with other data."""

    def __init__(self, notice: facts.Notice) -> None:
        self._notice = notice
        self._first: tuple[int | None, dict[str, str]] | None = None
        self._done = not data_survey.is_wanted()

    def loader(self, dataset: Any, collate: Any, epoch: int | None) -> None:
        """At each call of run.loader. epoch: None outside of run.epochs()."""
        if self._done or (self._first and self._first[0] == epoch):
            return
        survey = data_survey.of_samples(dataset, collate)
        if self._first is None:
            self._first, self._done = (epoch, survey.facts), epoch is None
            data_survey.tell(self._notice, 0, survey)
            return
        self._done = True
        if any(survey.facts.get(key, value) != value for key, value in self._first[1].items()):
            facts.tell(self._notice, "data0", {"varies": "1"})


class SavedSettings(Check):
    """The parameter servers' copy of groups and schedules replaces the script's."""

    def __init__(self, tell: Tell, steps: Steps) -> None:
        super().__init__(tell)
        self._steps = steps
        self._first: FirstValues | None = None

    def begin(self, turn: Turn) -> None:
        if self._first is None:
            groups, states = self._steps.first_settings()
            named = {f"schedule{i + 1 if i else ''}": state for i, state in enumerate(states)}
            self._first = FirstValues(self._steps.rank.notice, turn.step > 0, [groups], named)

    def step(self, turn: Turn, weighted: bool) -> None:
        assert self._first
        self._first.step(turn.step, [self._steps.optimizer])
        if turn.step + 1 >= self._steps.now.steps:
            self._first.tell()
