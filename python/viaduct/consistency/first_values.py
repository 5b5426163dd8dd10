"""Settings that a script gives its optimizers, schedules and named values before the loop.

A resume replaces them with saved ones. So the user must hear when the script has new ones.
This serves the earlier interface. An own loop has loop/state/changes.py.
"""
from __future__ import annotations

import contextlib
import numbers
import re
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from . import facts

Groups = Sequence[Mapping[str, Any]]
SHOWN_GROUPS = 4
ITEMS_MAX = 64
DEPTH_MAX = 3
# These follow from the optimizer's rate, or count steps.
DERIVED = ("base_lrs", "base_values", "last_epoch", "verbose")


def _text(value: Any) -> str | None:
    if isinstance(value, bool):
        return str(value)
    if isinstance(value, numbers.Real) or getattr(value, "shape", None) == ():
        with contextlib.suppress(TypeError, ValueError, OverflowError, RuntimeError):
            return f"{float(value):.7g}"
    if isinstance(value, (list, tuple)) and 0 < len(value) <= SHOWN_GROUPS:
        parts = [text for item in value if (text := _text(item))]
        return f"({','.join(parts)})" if len(parts) == len(value) else None
    return None


def of_groups(name: str, groups: Groups) -> dict[str, str]:
    """A schedule changes `lr`, and keeps the script's value as `initial_lr`."""
    found: dict[str, list[str]] = {}
    for group in groups:
        for key, value in {**group, "lr": group.get("initial_lr", group.get("lr"))}.items():
            text = None if key in ("params", "initial_lr") else _text(value)
            if text and text not in found.setdefault(f"{name}.{key}", []):
                found[f"{name}.{key}"].append(text)
    return {key: ",".join(texts[:SHOWN_GROUPS]) for key, texts in found.items()}


def _numbers(path: str, value: Any, depth: int = 0) -> Iterator[tuple[str, str]]:
    if path.endswith("milestones") and isinstance(value, Mapping):      # a Counter
        value = sorted(value)[:SHOWN_GROUPS]
    if text := _text(value):
        yield path, text
    elif depth < DEPTH_MAX and isinstance(value, (Mapping, list, tuple)) and len(value) < ITEMS_MAX:
        for key, item in value.items() if isinstance(value, Mapping) else enumerate(value):
            if key not in DERIVED and (
                    not str(key).startswith("_") or key in ("_schedulers", "_milestones")):
                yield from _numbers(f"{path}.{key}", item, depth + 1)


def _arguments() -> set[str]:
    found = set()
    for word in re.split(r"[\s=,:\[\]]", " ".join(sys.argv[1:])):
        with contextlib.suppress(ValueError):
            found.add(f"{float(word):.7g}")
    return found


class FirstValues:
    """Make it before anything is restored. A resumed process tells after two steps, which show
    what the loop assigns by itself."""

    def __init__(self, notice: facts.Notice, resumed: bool, optimizers: Sequence[Groups],
                 states: Mapping[str, Any]) -> None:
        """states: by name, what state_dict() gives, or plain values."""
        self._notice, self._values = notice, self._of(optimizers)
        self._before: tuple[int, dict[str, str]] | None = None
        arguments = _arguments()
        for name, state in states.items():
            # Other values may be a time or a random number, unless an argument has given them.
            is_schedule = isinstance(state, Mapping) and (
                "last_epoch" in state or "base_values" in state)
            self._values.update((key, text) for key, text in _numbers(name, state)
                                if is_schedule or not resumed or text in arguments)
        if not resumed:
            self.tell()

    @staticmethod
    def _of(optimizers: Sequence[Groups]) -> dict[str, str]:
        return {key: text for i, groups in enumerate(optimizers)
                for key, text in of_groups(f"optimizer{i + 1 if i else ''}", groups).items()}

    def step(self, number: int, optimizers: Iterable[Any]) -> None:
        """In each step, before the optimizers make it."""
        if not self._values or (self._before and self._before[0] == number):
            return
        now = self._of([optimizer.param_groups for optimizer in optimizers])
        if self._before is None:
            self._before = number, now
            return
        for key, text in now.items():
            if text == self._values.get(key) or text != self._before[1].get(key):
                self._values.pop(key, None)
        self.tell()

    def tell(self) -> None:
        """At the latest when the run ends."""
        values, self._values = self._values, {}
        facts.tell(self._notice, "settings", values)
