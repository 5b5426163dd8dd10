"""The label that says which state a seal or a checkpoint holds. No torch.

A label is JSON, and its keys are part of the stored format. A tuple comes back from JSON as a list,
so unpack or convert it before a comparison.
"""
from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypedDict

Key = tuple[int, int, int]      # of a state: generation, round, step
Members = Sequence[tuple[str, int]]     # name and data ranks of each site that takes part


class Place(TypedDict):
    """Says where an own loop stands: the stored form of a Position of loop/position.py."""

    loop: int
    at: int
    count: int | None
    final: bool
    broke: bool
    first_steps: list[int]
    gathered: dict[str, list[object]]


class _LabelOptions(TypedDict, total=False):
    steps_of: str       # inside a round of local steps: the site whose open steps the state has
    rounds: str         # with several sites: the record of loop/sync/sites/roster.py
    site: str           # likewise: the one that has sealed it, whose moments and buffers it has


class Label(_LabelOptions):
    """Says which boundary a seal or a checkpoint is of."""

    generation: int
    round: int          # the next one after the boundary
    step: int
    epoch: int
    members: Members
    final: bool         # made by run.leave()
    position: Place
    summary: Mapping[str, object]       # for the report
