"""Carries out the actions of a pure core: leader.py or deaths.py."""
from __future__ import annotations

from typing import Any, Callable, TypeVar

from ...common.messages.mail import WorldLost
from .actions import Action, Call, Deadline, Notice, Probe, Steps, Wait
from .calls import Calls

_T = TypeVar("_T")


class Shell:
    def __init__(self, calls: Calls, notice: Callable[[str, str], None],
                 deadline: Callable[[float, str], None], remember: Callable[[int], None]) -> None:
        self._calls, self._notice = calls, notice
        self._deadline, self._remember = deadline, remember

    def _do(self, action: Action) -> Any:
        if isinstance(action, Call):
            return self._calls(action.name, *action.arguments)
        if isinstance(action, Wait):
            if is_woken := self._calls.woken.wait(action.seconds):
                self._calls.woken.clear()   # only then: a program's end is told once
            return is_woken
        if isinstance(action, Probe):
            return self._calls.is_one_silent(action.seconds)
        if isinstance(action, Notice):
            return self._notice(*action)
        if isinstance(action, Deadline):
            return self._deadline(*action)
        return self._remember(action.digest)

    def run(self, core: Steps[_T], renew: Callable[[], None] = lambda: None) -> _T:
        """Returns the core's result. renew: gives the core new facts."""
        try:
            action = next(core)
            while True:
                try:
                    result = self._do(action)
                except WorldLost as why:
                    action = core.throw(why)
                else:
                    renew()
                    action = core.send(result)
        except StopIteration as end:
            value: _T = end.value
            return value
