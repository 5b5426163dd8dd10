"""Compares the traces of checks/rehearsal.py bit by bit, and chooses where to disturb. Pure."""
from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

HINTS_MAX = 8
MAY_BE_NOISE = ("variable", "named", "generator", "carried")
MAY_BE_UNSET = ("variable", "unnamed", "carried")   # a restart has not yet set what the loop sets

Line = dict[str, Any]
Trace = dict[str, list[Line]]       # of one life, by SITE/RANK


class Course(NamedTuple):
    """Counts the steps that are done: the kill comes in the step that follows `kill` steps."""

    steps: int
    kill: int
    stop: int
    misses_epoch: bool      # the loop has epochs, but no restart follows the end of one


def course_of(calm: Trace) -> Course:
    lines = next(iter(calm.values()))
    steps = lines[-1]["step"] if lines else 0
    tops = [line for line in lines if line["kind"] == "variable"]
    beginnings = [line["step"] for before, line in zip(tops, tops[1:])
                  if (before["epoch"] or 0) != (line["epoch"] or 0) and line["step"] + 1 < steps]

    def inside_epoch(step: int) -> int:
        """Avoids the top of an epoch, which sets its counters anew and so would hide them."""
        return step + (step in beginnings)

    kill = inside_epoch(max(steps // 3, 1))
    stop = inside_epoch(max(kill + 1, 2 * steps // 3, *beginnings[:1]))
    return Course(steps, kill, stop,
                  bool(lines) and lines[0]["epoch"] is not None and not beginnings)


def _key(line: Line) -> tuple[int, str, int]:
    return line["step"], line["kind"], line["count"]


class Calm:
    """The trace of the undisturbed run, with which all others are compared."""

    def __init__(self, trace: Trace) -> None:
        self._values = {rank: {_key(line): line["values"] for line in lines}
                        for rank, lines in trace.items()}
        self._noise: set[tuple[str, str]] = set()

    def _differing(self, rank: str, line: Line) -> dict[str, Line]:
        """Gives {name, undisturbed, found} by name. None stands for a value that one side lacks."""
        calm, found, kind = self._values[rank].get(_key(line), {}), line["values"], line["kind"]
        return {name: {"name": name, "undisturbed": calm.get(name), "found": found.get(name)}
                for name in {**calm, **found}
                if calm.get(name) != found.get(name) and (kind, name) not in self._noise
                and (kind not in MAY_BE_UNSET or (name in calm and name in found))}

    def learn_noise(self, undisturbed: Trace) -> None:
        """Notes the values that differ in any two runs, like a clock. Only their effects count."""
        self._noise |= {(line["kind"], name) for rank, lines in undisturbed.items()
                        for line in lines if line["kind"] in MAY_BE_NOISE
                        for name in self._differing(rank, line)}

    def _firsts(self, trace: Trace, is_carried: bool) -> Iterator[tuple[tuple[int, int], Line]]:
        """Gives each rank's first difference, behind its step and its line in that step."""
        for rank, lines in trace.items():
            order = 0
            for line in lines:
                order = 0 if line["kind"] == "variable" else order + 1
                counts = order and (line["kind"] == "carried") == is_carried
                if counts and (names := self._differing(rank, line)):
                    yield (line["step"], order), {
                        **next(iter(names.values())), "kind": line["kind"], "rank": rank,
                        "step": line["step"] + (not line["boundary"]), "boundary": line["boundary"]}
                    break

    def difference(self, trace: Trace) -> Line | None:
        """Finds the first one that is no noise.

        A carried value counts last: an effect that these steps show says more than a possible one.
        """
        firsts = list(self._firsts(trace, False)) or list(self._firsts(trace, True))
        return min(firsts, key=lambda each: each[0])[1] if firsts else None

    def hints(self, restarted: Trace, must_last: bool) -> Sequence[Line]:
        """Finds variables that a restart did not restore. must_last: up to the end of the trace."""
        hints: dict[str, Line] = {}
        for rank, lines in restarted.items():
            if tops := [line for line in lines if line["kind"] == "variable"]:
                still = self._differing(rank, tops[-1 if must_last else 0])
                for name, hint in self._differing(rank, tops[0]).items():
                    if name in still:
                        hints.setdefault(name, hint)
        return list(hints.values())[:HINTS_MAX]
