"""The order of a pass in which a resume has changed the seed or the length of the data. Pure.

The part that was read keeps its places. All the rest follows in the new order.
"""
from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from .fetching import mixed

Earlier = dict[str, list[list[Any]]]        # the stages of a pass, by its number


class Stage(NamedTuple):
    """How a pass was ordered until a resume. A stored format."""

    shuffle: bool
    seed: int
    length: int     # samples or files
    kept: int       # the places before this one stay as they were
    run_seed: int = 0


def samples(earlier: Sequence[Sequence[Any]], number: int, newest: Any) -> torch.Tensor:
    """newest: the order that the pass would have with the present data and seed."""
    units = torch.empty(0, dtype=torch.int64, device="cpu")
    for stage in map(Stage._make, earlier):
        order = torch.arange(stage.length, device="cpu")
        if stage.shuffle:
            generator = torch.Generator().manual_seed((stage.seed + number) % 2**64)
            order = torch.randperm(stage.length, generator=generator, device="cpu")
        units = torch.cat([units, order[~torch.isin(order, units)]])[:stage.kept]
    order = torch.arange(len(newest), device="cpu") if isinstance(newest, range) else newest
    # A lost reader may have left a place whose sample the shorter data lack.
    return torch.cat([units % max(len(order), 1), order[~torch.isin(order, units)]])


def shards(stages: Sequence[Sequence[Any]], number: int,
           width: int) -> list[list[tuple[int, Stage]]]:
    """Each is `width` files, with the stage that seeds them."""
    found: list[list[tuple[int, Stage]]] = []
    for stage in map(Stage._make, stages):
        order, taken = list(range(stage.length)), {file for each in found for file, _ in each}
        if stage.shuffle:
            random.Random(mixed(stage.seed, number)).shuffle(order)
        rest = [(file, stage) for file in order if file not in taken]
        found += [rest[first:first + width] for first in range(0, len(rest), width)]
        del found[stage.kept:]
    return found
