"""Decides which numbers beside the weights belong to the model, such as a normalizer's.

A name can show that floats are not the model's. Floats with an unknown name are never passed
over: they go into the export, or they are doubtful, because they may also be samples.

A name with a measure, such as `acc` or `loss`, shows a record, unless it also names a statistic:
`acc_mean` may be an accelerometer's, and `loss_mean` does no harm in an export.
"""
from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

from . import groups, words
from .groups import Group
from .tensors import Tensor

STATISTICS_MAX = 16     # of one file; more are a table
CHANNELS_MAX = 4        # a longer vector must fit the model
Shapes = Mapping[str, tuple[int, ...]]


class Extras(NamedTuple):
    tensors: dict[str, Tensor]      # by their whole names in the save
    left_out: list[str]             # entries: other models, and samples
    doubtful: dict[str, Tensor]
    logs: Mapping[str, Tensor] = {}     # statistics that are left out without a doubt


def _is_unknown(name: str, tensor: Tensor) -> bool:
    """Returns whether it has floats of unknown use.

    Integers are rather counters, tokens or the state of a generator.
    """
    return tensor.is_float and not (words.is_of_training(name) or words.AVERAGE.search(name))


def _axes(tensor: Tensor) -> int:
    """Counts the axes, except those of size 1, which only make a vector fit a batch."""
    return sum(size != 1 for size in tensor.shape)


def _fits(tensor: Tensor, own: Shapes) -> bool:
    """Returns whether it has one number, or one per channel or feature. A matrix may be samples."""
    count = math.prod(tensor.shape)
    return _axes(tensor) <= 1 and (
        count <= CHANNELS_MAX or any(count in shape for shape in own.values()))


def _is_log(name: str, tensor: Tensor, own: Shapes) -> bool:
    """Returns whether it is a log. A long vector that fits a layer may have a value per feature."""
    fits = _fits(tensor, own)
    if fits and math.prod(tensor.shape) > CHANNELS_MAX and not words.CURVES.search(name):
        return False
    return words.is_of_log(name, fits)


def _is_clear_statistic(name: str, tensor: Tensor, own: Shapes) -> bool:
    """Returns whether name and shape show a statistic. Samples may also be named `images_norm`."""
    return _fits(tensor, own) and words.is_clear_statistic(name, _axes(tensor) > 0)


def _sorted_out(found: Extras, records: Mapping[str, Tensor], own: Shapes, top: str = "",
                of_model: Collection[str] = ()) -> Extras:
    """Adds the small statistics among apparent records, and takes out logs and tables.

    Only its own name and shape make a record a log. So the entries beside it may raise a doubt,
    but they never cause it to be left out without one.
    """
    named = {name: each for name, each in records.items()
             if each.is_float and words.may_be_statistic(name, _axes(each) > 0)}
    # A longer vector may have a score for each sample, and fit the model only by chance.
    small = {name for name, each in named.items() if _fits(each, own)
             and (math.prod(each.shape) <= CHANNELS_MAX or words.CALIBRATION.search(name))
             and not (each.problem or words.is_numbered(name)
                      or words.may_be_per_sample(name, _axes(each) > 0))}
    logs = {name: each for name, each in named.items()
            if name not in small and _is_log(name, each, own)}
    rows = [name for name in found.tensors if name not in of_model]
    unclear = (named.keys() - small) | words.of_tables([*rows, *named], top)
    unclear.update(name for name in rows if len(rows) > STATISTICS_MAX or words.is_numbered(name))
    if len(small) > STATISTICS_MAX:
        unclear.update(small)
    rest = {name: each for name, each in {**found.tensors, **named}.items() if name not in logs}
    kept = {name: each for name, each in rest.items() if name not in unclear}
    doubtful = {name: each for name, each in rest.items() if name in unclear}
    return Extras(kept, found.left_out, {**found.doubtful, **doubtful}, logs)


def _ends(shapes: Shapes) -> set[tuple[str, tuple[int, ...]]]:
    return {(name.rpartition(".")[2], shape) for name, shape in shapes.items()}


def _is_model(group: Group, own: Shapes) -> bool:
    """Returns whether it has layers, or is another state of the exported model."""
    shapes = {name: group.tensors[name].shape for name in groups.floats(group, 0)
              if not words.is_statistic(name)}
    return groups.has_layers(group) or groups.is_average(group) or (
        bool(shapes) and _ends(shapes) <= _ends(own))


def beside(found: Collection[Group], taken: Mapping[str, Tensor], own: Shapes) -> Extras:
    """Sorts out the numbers beside the taken weights. own: of the exported model."""
    used, models = set(map(id, taken.values())), set(map(id, groups.candidates(found)))
    kept, left_out, of_model = {}, [], set()
    doubtful: dict[str, Tensor] = {}
    passed: dict[str, Tensor] = {}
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
            may_be_statistic = is_free or not (is_whole or words.is_of_layer(name))
            if not is_free or key in group.parameters:
                of_model.add(name)
            if is_free and key in group.parameters:
                kept[name] = each
            elif may_be_statistic and words.is_statistic(name):
                is_clear = _is_clear_statistic(name, each, own) or (
                    _fits(each, own) and not (_axes(each) and words.may_be_samples(name)))
                (kept if is_clear else doubtful)[name] = each
            elif is_free and _is_unknown(name, each):
                is_clear = not each.problem and _fits(each, own) and not words.may_be_samples(name)
                (kept if is_clear else doubtful)[name] = each
            elif may_be_statistic and words.may_be_statistic(name, _axes(each) > 0):
                passed[name] = each
            elif key in rest and each.is_float and (
                    is_model or (each.shape and not words.RECORD.search(name))):
                left_out.append(group.entry if is_whole and group.entry
                                else groups.joined(group.entry, key.partition(".")[0]))
    return _sorted_out(Extras(kept, left_out, doubtful), passed, own, of_model=of_model)


def whole_names(found: Collection[Group]) -> dict[str, Tensor]:
    return {groups.joined(group.entry, key): each for group in found if not group.is_training_state
            for key, each in {**group.tensors, **group.others, **group.numbers}.items()}


def _is_report(named: Mapping[str, Tensor], records: Collection[str]) -> bool:
    """Returns whether a file tells of the training, and most of its numbers do so.

    A calibration may also note its seed or its loss.
    """
    unknown = [name for name, each in named.items() if name not in records and not each.shape
               and _is_unknown(name, each) and not words.is_statistic(name)]
    return any(map(words.shows_report, named)) and len(unknown) < len(records)


def of_file(stem: str, found: Collection[Group], own: Shapes,
            in_save: Collection[str] = ()) -> Extras:
    """Sorts out the numbers of another file than the save. It gives nothing if it has a doubt.

    It gives its clear statistics. A report or a further checkpoint is the training's own work, so
    its unknown single numbers count as those of the save do. In any other file they are doubtful.

    in_save: the whole names of the save, which another checkpoint has too.
    """
    rest = [each for each in found if not _is_model(each, own)]
    is_checkpoint, is_named = len(rest) < len(found), words.may_be_normalizer(stem)
    named = {groups.joined(stem, name) if name else stem: each
             for name, each in whole_names(rest).items() if not (is_checkpoint and name in in_save)}
    of_steps = words.of_steps(named)
    measures = of_steps | {name for name in named if words.shows_report(name[len(stem):])}
    records = of_steps | {name for name in named
                          if words.shows_report(name) or words.is_of_training(name)}
    is_report = is_checkpoint or _is_report(named, records)
    curves = {named[name].shape for name in measures if _axes(named[name])}
    kept: dict[str, Tensor] = {}
    doubtful: dict[str, Tensor] = {}
    for name, each in named.items():
        if not words.is_statistic(name):
            # A report excuses its records and curves, but nothing that a normalizer might have.
            is_excused = is_report and _axes(each) <= 1 and (name in measures or (
                (name in records or each.shape in curves)
                and not (_axes(each) and _fits(each, own))))
            if _is_unknown(name, each) and not is_excused:
                is_clear = is_report and not (
                    _axes(each) or each.problem or words.is_numbered(name)
                    or words.may_be_samples(name[len(stem):]))
                (kept if is_clear else doubtful)[name] = each
        elif is_named or (each.is_float and name not in measures):
            if _is_clear_statistic(name, each, own):
                kept[name] = each
            elif each.is_float or _axes(each):
                doubtful[name] = each
    passed = {name: each for name, each in named.items()
              if name not in kept and name not in doubtful}
    whole = _sorted_out(Extras(kept, [], doubtful), passed, own, stem)
    return Extras({}, [], {**whole.tensors, **whole.doubtful}) if whole.doubtful else whole


def of_results(stem: str, found: Collection[Group]) -> Extras:
    """Returns the temperature or the threshold at the top of a file of results.

    The file's name shows that its other numbers are measures, so they raise no doubt.
    """
    return Extras({groups.joined(stem, name): each for name, each in whole_names(found).items()
                   if each.is_float and not each.shape and "." not in name
                   and words.CALIBRATION.search(name)}, [], {})
