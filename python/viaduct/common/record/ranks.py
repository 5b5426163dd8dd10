"""Joins the records of all ranks into the models that trained at the step of a save.

Each rank hashes only its own shards, and the export adds the hashes. A save may be the work of one
rank, so a collective could hang.

Ranks are replicas if a sample of their weights is equal at the first step or at the last save. The
stages of a pipeline can have equal names and shapes.
"""
from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from .format import MOVING, TRAINED, Model, Record, Tensor, Value

HASH_MASK = (1 << 64) - 1


class Trained(NamedTuple):
    """states: a program may change its models between two saves of one step. The newest first.

    parts: one rank's model for each different part that the ranks have trained, as in a pipeline.
    """

    states: list[list[Model]]
    parts: dict[int, Model]


def _states(record: Record, step: int) -> list[list[Model]]:
    """A save of an earlier start gets the oldest look."""
    *earlier, last = [look for look in record.looks if look.step <= step] or record.looks[:1]
    return [last.models, *(look.models for look in reversed(earlier) if look.until >= step)]


def _whole(shards: Sequence[Tensor]) -> Tensor:
    """The shards are of one tensor. Its hash is known only if they have all its elements."""
    first = shards[0]
    if moved := [each for each in shards if each.role in (TRAINED, MOVING)]:
        return moved[0]
    elements = math.prod(first.shape)
    for each in shards:
        if each.value and each.value.elements == elements:
            return each
    values = {each.value.first: each.value for each in shards
              if each.value and each.value.elements and each.dtype == first.dtype}.values()
    if sum(each.elements for each in values) != elements:
        return first._replace(value=None)
    return first._replace(value=Value((0,) * len(first.shape), elements,
                                      sum(each.hash for each in values) & HASH_MASK, None))


def _joined(models: Sequence[Model]) -> Model:
    shards: dict[str, list[Tensor]] = {}
    for model in models:
        for name, tensor in model.tensors.items():
            if tensor.shape == shards.setdefault(name, [tensor])[0].shape:
                shards[name].append(tensor)
    return models[0]._replace(tensors={name: _whole(each) for name, each in shards.items()})


def _are_replicas(one: Record, other: Record) -> bool:
    """Sites have other weights between two rounds of local steps, but all begin alike."""
    return not (one.marks and other.marks) or any(
        math.isclose(mine, theirs, rel_tol=1e-5) for mine, theirs in zip(one.marks, other.marks))


def join(records: Sequence[Record], step: int) -> Trained:
    found = [(record, states) for record in sorted(records, key=lambda each: each.rank)
             if (states := _states(record, step))[0]]
    if not found:
        return Trained([], {})
    parts: list[tuple[Record, Model]] = []
    for record, states in found:
        model = states[0][0]
        if not any(model.tensors.keys() == known.tensors.keys() and _are_replicas(record, its)
                   for its, known in parts):
            parts.append((record, model))
    joined = []
    for at in range(max(len(states) for _, states in found)):
        of_ranks = [states[min(at, len(states) - 1)] for _, states in found]
        if len(parts) > 1:
            joined.append([_joined([model for models in of_ranks for model in models])])
        else:
            joined.append([_joined([models[index] for models in of_ranks if models[index:]])
                           for index in range(len(of_ranks[0]))])
    return Trained(joined, {record.rank: model for record, model in parts})
