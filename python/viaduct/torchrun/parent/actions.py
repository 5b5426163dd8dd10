"""What the pure cores of a parent ask their shell to do.

A core is a generator. It yields an action, and gets the action's result. So it has no clock, thread
or socket, and tests/sim/unchanged runs it under faults.
"""
from __future__ import annotations

from collections.abc import Generator
from typing import Any, NamedTuple, TypeVar, Union

from ..folder.saves import cuts
from .proofs import State


class Call(NamedTuple):
    """Calls a function at all parents. The result is a list by rank. WorldLost may be raised."""

    name: str
    arguments: tuple[Any, ...] = ()


class Wait(NamedTuple):
    """Waits at most so long. The result says whether a parent or the run has news."""

    seconds: float


class Probe(NamedTuple):
    """Asks whether a parent gives no answer in that time, although it has not died."""

    seconds: float


class Notice(NamedTuple):
    kind: str
    text: str


class Deadline(NamedTuple):
    """Ends this start with that error, unless it has ended by then."""

    seconds: float
    text: str


class Remember(NamedTuple):
    """Stores an error for the next start."""

    digest: int


Action = Union[Call, Wait, Probe, Notice, Deadline, Remember]
_T = TypeVar("_T")
Steps = Generator[Action, Any, _T]


def states(name: str = "state") -> Steps[list[State]]:
    return [State(*each) for each in (yield Call(name))]


def positions() -> Steps[list[cuts.Position]]:
    """Returns how far the folder of each site is."""
    return [cuts.position_of(each) for each in (yield Call("position")) if each]
