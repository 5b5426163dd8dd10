"""Decides which numbers beside the weights belong to the model, such as a normalizer's.

A name can show that floats are not the model's. Floats with an unknown name are never passed
over: they go into the export, or they are doubtful, because they may also be samples.
"""
from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from . import groups, words
from .groups import Group
from .tensors import Tensor

FILE_NUMBERS_MAX = 64       # single floats with unknown names; more are a table
Shapes = Mapping[str, tuple[int, ...]]


class Extras(NamedTuple):
    tensors: dict[str, Tensor]      # by their whole names in the save
    left_out: list[str]             # entries: other models, and samples
    doubtful: dict[str, Tensor]


def _is_unknown(name: str, tensor: Tensor) -> bool:
    """Integers are rather counters, tokens or the state of a generator."""
    return tensor.is_float and not (words.is_of_training(name) or words.AVERAGE.search(name))


def _axes(tensor: Tensor) -> int:
    """The sizes of 1 only make a vector fit a batch."""
    return sum(size != 1 for size in tensor.shape)


def _ends(shapes: Shapes) -> set[tuple[str, tuple[int, ...]]]:
    return {(name.rpartition(".")[2], shape) for name, shape in shapes.items()}


def _is_model(group: Group, own: Shapes) -> bool:
    """It has layers, or it is another state of the exported model."""
    shapes = {name: group.tensors[name].shape for name in groups.floats(group, 0)
              if not words.is_statistic(name)}
    return groups.has_layers(group) or groups.is_average(group) or (
        bool(shapes) and _ends(shapes) <= _ends(own))


def beside(found: Collection[Group], taken: Mapping[str, Tensor], own: Shapes) -> Extras:
    """own: of the exported model."""
    used, models = set(map(id, taken.values())), set(map(id, groups.candidates(found)))
    kept, left_out = {}, []
    doubtful: dict[str, Tensor] = {}
    for group in (each for each in found if not each.is_training_state):
        rest = {key: each for key, each in {**group.tensors, **group.others}.items()
                if id(each) not in used}
        is_unused = used.isdisjoint(map(id, group.tensors.values()))
        is_model = id(group) in models and (
            _is_model(group, own) if is_unused else groups.has_layers(group))
        # An average has taken only the buffers of the trained model.
        is_replaced = bool(rest.keys() & group.tensors.keys()) and taken.keys() >= set(
            groups.plain_names(group.tensors, taken).values())
        is_whole = is_model and (is_unused or is_replaced)
        # Beside the network, a wrapper may have its own numbers, and further networks.
        networks = {key.partition(".")[0] for key in group.tensors if words.is_of_layer(key)}
        for key, each in {**rest, **group.numbers}.items():
            name = groups.joined(group.entry, key)
            is_free = not is_model or (
                not is_whole and key in rest and key.partition(".")[0] not in networks)
            is_named = words.is_statistic(name) and (
                is_free or not (is_whole or words.is_of_layer(name)))
            if is_named or (is_free and key in group.parameters):
                kept[name] = each
            elif is_free and _is_unknown(name, each):
                is_clear = not each.problem and _axes(each) <= (not words.may_be_samples(name))
                (kept if is_clear else doubtful)[name] = each
            elif key in rest and each.is_float and (
                    is_model or (each.shape and not words.RECORD.search(name))):
                left_out.append(group.entry if is_whole and group.entry
                                else groups.joined(group.entry, key.partition(".")[0]))
    return Extras(kept, list(dict.fromkeys(left_out)), doubtful)


def of_file(stem: str, found: Collection[Group], own: Shapes, is_text: bool = False) -> Extras:
    """Of another file than the save. Only statistics and a few single floats are clear there.

    is_text: a report of the training has a loss or a metric among its numbers.
    """
    if any(_is_model(each, own) for each in found):
        return Extras({}, [], {})
    named = {groups.joined(groups.joined(stem, group.entry) if group.entry else stem, key)
             if key else stem: each for group in found if not group.is_training_state
             for key, each in {**group.tensors, **group.others, **group.numbers}.items()}
    kept = {name: each for name, each in named.items() if words.is_statistic(name) and (
        each.is_float or words.may_be_normalizer(stem))}
    if is_text and any(map(words.is_measure, named)):
        return Extras(kept if words.may_be_normalizer(stem) else {}, [], {})
    unknown = {name: each for name, each in named.items()
               if name not in kept and _is_unknown(name, each)}
    if len(unknown) > FILE_NUMBERS_MAX or any(map(_axes, unknown.values())):
        return Extras(kept, [], unknown)
    return Extras({**kept, **unknown}, [], {})
