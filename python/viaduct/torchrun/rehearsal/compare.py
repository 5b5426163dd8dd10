"""Compares the updates of two starts of a program, and finds where a restart went on. Pure."""
from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple, TypedDict

from ...common.rehearsal.compare import COARSE, FINE, error_of, texts_of

SUDDEN = 0.3    # rounding that grows does not leap from an allowed relative error to this one
WEIGHTS, LOSS, GRADIENTS = "the weights", "the loss", "the gradients"
RATE, STATE = "lr of", "the state `{}` of"      # how the names of an optimizer's values begin
SCHEDULE = (RATE, STATE.format("step"))         # rounding does not explain an error in these


class Update(TypedDict):
    """What a rank records when its weights are about to change."""

    step: int           # counted from 1 in each start
    run_step: int       # the steps that the run had counted before
    values: dict[str, list[float]]      # a number, or a norm and a sketch; causes come first
    allowed: dict[str, float]           # FINE for all others
    applied: str        # a hash of the gradients that the optimizer got


Trace = list[list[Update]]      # by rank


class Difference(NamedTuple):
    step: int
    rank: int
    name: str
    expected: str
    found: str


class Comparison(NamedTuple):
    steps: int      # that agree at all ranks
    difference: Difference | None = None
    has_drifted: bool = False       # rounding has grown too large for further steps
    schedule_steps: int = 0         # that agree in SCHEDULE, also after a drift


def steps_of(trace: Trace) -> int:
    return max((own[-1]["step"] for own in trace if own), default=0)


def _difference(rank: int, name: str, expected: Update, found: Update) -> Difference:
    one, other = (each["values"].get(name, []) for each in (expected, found))
    return Difference(expected["step"], rank, name, *texts_of(one, other))


def _rounds_apart(one: Update, other: Update) -> bool:
    return one["applied"] != other["applied"] or one["values"][WEIGHTS] != other["values"][WEIGHTS]


def compare(expected: Trace, found: Trace, is_restored: bool = False) -> Comparison:
    """Compares the updates that both have. is_restored: the first weights must be equal bits."""
    steps, schedule_steps, has_rounded, has_drifted = 0, 0, False, False
    if not all([*expected, *found]):
        return Comparison(0)
    for row in itertools.zip_longest(*map(zip, expected, found)):
        pairs = [(rank, pair[0], pair[1]) for rank, pair in enumerate(row) if pair]
        beyond = []
        for rank, one, other in pairs:
            allowed = {**one["allowed"], **({WEIGHTS: 0.0} if is_restored and not steps else {})}
            for order, name in enumerate({**one["values"], **other["values"]}):
                if name.startswith(SCHEDULE):
                    schedule_steps = other["step"]
                elif has_drifted:
                    continue
                values = one["values"].get(name, []), other["values"].get(name, [])
                if any(map(any, values)) and error_of(*values) > allowed.get(name, FINE):
                    beyond.append((order, _difference(rank, name, one, other), error_of(*values)))
        if beyond and has_rounded and max(error for *_, error in beyond) < SUDDEN:
            has_drifted = True
            beyond = [each for each in beyond if each[1].name.startswith(SCHEDULE)]
        if beyond:
            return Comparison(steps, min(beyond)[1])
        has_rounded = has_rounded or any(_rounds_apart(*pair) for _, *pair in pairs)
        if not has_drifted:
            steps = pairs[0][2]["step"]
    return Comparison(steps, None, has_drifted, schedule_steps)


def first_unequal(expected: Trace, found: Trace) -> Comparison:
    """Compares the weights and gradients of two runs that must have the same bits."""
    steps = 0
    for row in zip(*map(zip, expected, found)):
        for name in WEIGHTS, GRADIENTS:
            for rank, (one, other) in enumerate(row):
                if error_of(one["values"][name], other["values"][name]):
                    return Comparison(steps, _difference(rank, name, one, other))
        steps = row[0][0]["step"]
    return Comparison(steps)


def after(trace: Trace, step: int) -> Trace:
    return [[each for each in own if each["step"] > step] for own in trace]


def joined(first: Trace, step: int, second: Trace) -> Trace:
    """Gives the training that counts, if the second start went on after that step of the first."""
    def later(update: Update) -> Update:
        update = update.copy()
        update["step"] += step
        return update
    return [[*(each for each in one if each["step"] <= step), *map(later, other)]
            for one, other in zip(first, second)]


def _weights(own: Sequence[Update]) -> dict[int, list[float]]:
    """Gives a rank's weights by the number of steps that are done."""
    return {each["step"] - 1: each["values"][WEIGHTS] for each in reversed(own)}


def resumed_step(first: Trace, second: Trace, copied: int) -> int:
    """Finds the step whose weights the restart has. A save may be older than its copy."""
    found = second[0][0]["values"][WEIGHTS]
    return min((step for step, each in _weights(first[0]).items() if each == found and step),
               key=lambda step: abs(step - copied), default=copied)


def rank_that_begins_anew(first: Trace, second: Trace, step: int) -> int | None:
    """Finds a rank with its first weights, or with other random ones, instead of the saved."""
    for rank, (before, since) in enumerate(zip(first, second)):
        weights, found = _weights(before), since[0]["values"][WEIGHTS]
        saved = weights.get(step, weights[max(weights)])
        is_first = found == weights[0] != weights[max(weights)]
        if is_first or error_of(found, saved) > max(COARSE, error_of(weights[0], saved)):
            return rank
    return None
