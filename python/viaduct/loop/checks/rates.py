"""Keeps a restart from taking the learning rate back to its beginning."""
from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

from ...errors import ViaductError
from ..state.capture import State
from .forgotten import Script
from .unsaved import Saved, Search, attributes_of, has_state

KIND = "state_not_restored"
ENTRY = "schedule {}"       # a stored name


def _groups_of(schedule: object) -> Any:
    """A framework's wrapper of an optimizer has the same list."""
    return getattr(attributes_of(schedule).get("optimizer"), "param_groups", None)


class _Schedules(Search):
    """Objects that can be saved and that drive one of these lists of groups, from any library."""

    def __init__(self, groups: set[int], saved: Saved, variables: Mapping[str, object]) -> None:
        super().__init__(saved, variables)
        self._groups = groups

    def _array(self, value: Any) -> tuple[str, object] | None:
        is_one = (has_state(value) and hasattr(type(value), "step")
                  and "sched" in " ".join(each.__name__ for each in type(value).__mro__).lower()
                  and id(_groups_of(value)) in self._groups)
        is_named = id(value) in self._saved.declared or id(value) in self._saved.adapted
        return ("", value) if is_one and not is_named else None


class Rates:
    """Nothing here is collective."""

    def __init__(self, script: Script, state: State, named: MutableMapping[str, object],
                 tell: Callable[[str, str], None]) -> None:
        self._script, self._state, self._named, self._tell = script, state, named, tell

    def _unnamed(self) -> dict[str, Any]:
        """The script's schedulers that no seal has, by their paths."""
        groups = {id(each.param_groups) for each in self._state.optimizers()}
        with contextlib.suppress(Exception):    # no object of the script may end the training here
            found = self._script.values((), functools.partial(_Schedules, groups))
            return {path: each.identity for path, each in found.items()
                    if each.identity is not None}
        return {}

    def name_schedules(self) -> None:
        """Where the first loop begins, which each start of the script reaches alike."""
        found = self._unnamed()
        parts = {id(part) for each in found.values() for part in getattr(each, "_schedulers", ())}
        for number, path in enumerate((path for path in found if id(found[path]) not in parts), 1):
            self._named.setdefault(ENTRY.format(number), found[path])
            try:
                self._state.check_entry(ENTRY.format(number), path)
            except ViaductError as why:
                raise ViaductError(
                    f"Viaduct must save the scheduler '{path}', or a restart would take it back to "
                    "its first step. Leave out of its state_dict() what the training does not "
                    f"change, such as settings or a logger. For now, it {why}") from None

    def loop_begins(self) -> None:
        """A restart repeats the loops around this one, so their counters are right."""
        with contextlib.suppress(RecursionError):
            self._script.loop_begins()

    def check_counters(self) -> None:
        """At the first boundary of a process, long before a restart would show the mistake."""
        names: list[str] = []
        with contextlib.suppress(RecursionError):
            names = self._script.rate_counters()
        for name in names:
            self._tell(KIND, (
                f"the learning rate follows from the counter '{name}', which begins again at each "
                "restart. Compute the rate from run.step or run.progress, and count batches with "
                "loader.enumerate()"))

    def check_restored(self) -> None:
        """At the first boundary after a restore, for schedulers that were made later."""
        for path, each in self._unnamed().items():
            first = attributes_of(each).get("_last_lr")
            if first and getattr(each, "last_epoch", 1) <= 0 and (
                    [float(rate) for rate in first]
                    != [float(group["lr"]) for group in _groups_of(each)]):
                self._tell(KIND, (
                    f"after a restart, the scheduler '{path.partition('[')[0]}' is at its first "
                    "step again, and would set a wrong learning rate. Make it before the first "
                    "loop, or compute the rate from run.step or run.progress"))
