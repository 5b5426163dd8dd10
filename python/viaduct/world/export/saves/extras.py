"""Decides which numbers beside the weights belong to the model, such as a normalizer's."""
from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from . import groups, words
from .groups import Group
from .tensors import Tensor


class Extras(NamedTuple):
    tensors: dict[str, Tensor]      # by their whole names in the save
    left_out: list[str]             # entries: other models, and what may be samples


def _belongs(group: Group, key: str, tensor: Tensor) -> bool:
    """An unknown float may be learned. Unknown integers are rather counters or tokens."""
    name = groups.joined(group.entry, key)
    if key in group.parameters or words.is_statistic(name):
        return True
    return tensor.is_float and not tensor.problem and len(tensor.shape) < 2 and (
        not words.is_of_training(name) and not words.AVERAGE.search(name))


def beside(found: Collection[Group], taken: Mapping[str, Tensor]) -> Extras:
    used, models = set(map(id, taken.values())), set(map(id, groups.candidates(found)))
    kept, left_out = {}, []
    for group in (each for each in found if not each.is_training_state):
        rest = {key: each for key, each in {**group.tensors, **group.others}.items()
                if id(each) not in used}
        is_unused = used.isdisjoint(map(id, group.tensors.values()))
        is_model = id(group) in models and (is_unused or groups.has_layers(group))
        # An average has taken only the buffers of the trained model.
        is_replaced = bool(rest.keys() & group.tensors.keys()) and taken.keys() >= set(
            groups.plain_names(group.tensors, taken).values())
        is_whole = is_model and (is_unused or is_replaced)
        for key, each in {**rest, **group.numbers}.items():
            name = groups.joined(group.entry, key)
            # Beside the network, a wrapper may have its own statistics, and further layers.
            may_belong = not is_model or (
                not is_whole and words.is_statistic(name) and not words.is_of_layer(name))
            if may_belong and _belongs(group, key, each):
                kept[name] = each
            elif key in rest and each.is_float and (
                    is_model or (each.shape and not words.RECORD.search(name))):
                left_out.append(group.entry if is_whole and group.entry
                                else groups.joined(group.entry, key.partition(".")[0]))
    return Extras(kept, list(dict.fromkeys(left_out)))


def of_file(stem: str, found: Collection[Group]) -> dict[str, Tensor]:
    """Of a file that may be a normalizer. Empty if it is a model, or has no statistic."""
    if any(map(groups.has_layers, found)):
        return {}
    named = ((groups.joined(groups.joined(stem, group.entry) if group.entry else stem, key), each)
             for group in found if not group.is_training_state
             for key, each in {**group.tensors, **group.others, **group.numbers}.items())
    return {name: each for name, each in named if words.is_statistic(name)}
