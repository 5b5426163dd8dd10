"""Turns an entry of a save into weights, and knows which entries make a whole model.

A list gets names only if its shapes fit the model's parameters in exactly one way. Frozen layers
leave gaps in the list, and a tensor under its neighbour's name would load without an error.
"""
from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from ....compress.finite import STATISTICS
from . import groups, words
from .groups import Group
from .tensors import Tensor

Shapes = Mapping[str, tuple[int, ...]]
PREFIX_DEPTH_MAX = 4
PROPOSALS_MAX = 12      # each costs a pass over the save, which may have thousands of matrices


class Layout(NamedTuple):
    """The tensors of the model that export() has given, in PyTorch's order. Empty without one."""

    shapes: Shapes = {}                 # of its state; a tied tensor has several names
    parameters: tuple[str, ...] = ()    # a tied one has only its first name
    trainable: tuple[str, ...] = ()
    tensors: tuple[frozenset[str], ...] = ()    # the names of each


class Unnamed(ValueError):
    """The tensors of a list cannot be told apart."""


def layout_of(model: Any) -> Layout:
    if model is None:
        return Layout()
    parameters = dict(model.named_parameters())
    state = model.state_dict(keep_vars=True)
    shapes: dict[str, tuple[int, ...]] = dict.fromkeys(state, ())
    names: dict[int, set[str]] = {}
    for name, each in state.items():
        with contextlib.suppress(AttributeError, RuntimeError):     # extra state, or a lazy layer
            shapes[name] = tuple(each.shape)
            names.setdefault(id(each), set()).add(name)
    return Layout(shapes, tuple(name for name in parameters if name in shapes),
                  tuple(name for name, each in parameters.items()
                        if each.requires_grad and name in shapes),
                  tuple(map(frozenset, names.values())))


def _plain(saved: Mapping[str, Tensor], own: Collection[str]) -> dict[str, Tensor]:
    return {plain: saved[name] for name, plain in groups.plain_names(saved, own).items()}


def _shapes(saved: Mapping[str, Tensor]) -> Shapes:
    return {name: each.shape for name, each in saved.items()}


def _is_list(saved: Collection[str]) -> bool:
    return set(saved) == set(map(str, range(len(saved))))


def _earliest(wanted: Sequence[object], names: Iterable[str], shapes: Shapes) -> list[str]:
    rest = iter(names)
    return [name for shape in wanted
            if (name := next((each for each in rest if shapes[each] == shape), None)) is not None]


def _names(listed: Sequence[Tensor], trained: Mapping[str, Tensor], own: Layout) -> list[str]:
    """Names a list's tensors in the model's order. It may lack frozen ones if shapes show which."""
    shapes = own.shapes or _shapes(trained)
    floats = [name for name in shapes if name not in trained or trained[name].is_float]
    learned = [name for name in floats if not name.endswith(STATISTICS)]
    wanted = [each.shape for each in listed]
    pools: list[Sequence[Sequence[str]]] = [
        [own.parameters, own.trainable] if own.shapes else [learned], [floats, [*shapes]]]
    for pool in pools:
        is_unclear = False
        for names in pool:
            first = _earliest(wanted, names, shapes)
            if len(first) == len(wanted):
                if first == _earliest(wanted[::-1], reversed(names), shapes)[::-1]:
                    return first
                is_unclear = True
        if is_unclear:
            break
    raise Unnamed("its shapes do not show which parameters it has")


def _tied(average: Mapping[str, Tensor], trained: Mapping[str, Tensor],
          own: Layout) -> dict[str, Tensor]:
    """Returns tensors for the names that an average lacks. Without the model, equal values tie."""
    if own.shapes:
        return {name: average[first] for names in own.tensors
                for first in names & average.keys() for name in names - average.keys()}
    shapes = {each.shape for each in average.values()}
    rest = {name: each for name, each in trained.items()
            if name not in average and each.shape in shapes and not name.endswith(STATISTICS)}
    shapes = {each.shape for each in rest.values()}
    known = {trained[name].digest(): each for name, each in average.items() if each.shape in shapes}
    return {name: known.get(each.digest(), each) for name, each in rest.items()}


def _completed(average: Mapping[str, Tensor], trained: Mapping[str, Tensor],
               own: Layout) -> dict[str, Tensor]:
    """Completes an average as `copy_to` does: buffers and frozen weights stay, tied ones follow."""
    return {**trained, **_tied(average, trained, own), **average}


def _inner(entry: str, saved: Mapping[str, Tensor], shapes: Shapes) -> list[str]:
    """Finds the entries below this one that have exactly these shapes, as inside a wrapper."""
    parts: dict[str, dict[str, Tensor]] = {}
    for name, each in saved.items() if shapes else ():
        keys = name.split(".", PREFIX_DEPTH_MAX)
        for depth in range(1, len(keys)):
            parts.setdefault(".".join(keys[:depth]), {})[".".join(keys[depth:])] = each
    found = [prefix for prefix, part in parts.items()
             if len(part) == len(shapes) and _shapes(_plain(part, shapes)) == shapes]
    # `net` and `net.module` have the same weights.
    outer = {prefix.rpartition(".")[0] for prefix in found}
    return [groups.joined(entry, prefix) for prefix in found if prefix not in outer]


def _trained(found: Collection[Group], entry: str, own: Layout) -> dict[str, Tensor]:
    """Finds the one other model, from which an average gets its names and its buffers."""
    models = []
    for group in groups.candidates(found):
        if not (groups.is_average(group) or _is_list(group.tensors)
                or f"{group.entry}.".startswith(f"{entry}.")):
            for each in _inner(group.entry, group.tensors, own.shapes) or [group.entry]:
                model = _plain(groups.below([group], each), own.shapes)
                if not words.AVERAGE.search(each) and (
                        _shapes(model).items() <= own.shapes.items() or not own.shapes):
                    models.append(model)
    return models[0] if len(models) == 1 else {}


def _stored(found: Collection[Group], entry: str, own: Layout) -> dict[str, Tensor]:
    """Returns an entry's tensors. It may have one model's modules, or a model with more inside."""
    everything = groups.below(found, entry)
    models = [each for each in groups.candidates(found)
              if not entry or f"{each.entry}.".startswith(f"{entry}.")]
    exact = [each for each in models if each.entry == entry]
    if _fits(_plain(everything, own.shapes), own):
        return everything
    if len(models) == 1 and _is_list(models[0].tensors):    # beside settings such as its decay
        return models[0].tensors
    if not exact:
        return everything
    return groups.below(exact if own.shapes else [
        each for each in models if each.entry == entry or not groups.is_average(each)], entry)


def weights_at(found: Collection[Group], entry: str, own: Layout,
               beside: Collection[Group] = ()) -> dict[str, Tensor]:
    """Returns an entry's weights under the model's names, or none if there is no such entry.

    Raises Unnamed. beside: the trained model's file, if this one has only an average.
    """
    if not (taken := _stored(found, entry, own)):
        return {}
    trained = _trained(found, entry, own) or _trained(beside, "?", own)
    if _is_list(taken) and not taken.keys() <= own.shapes.keys() and (own.shapes or trained):
        listed = [taken[str(at)] for at in range(len(taken))]
        return _completed(dict(zip(_names(listed, trained, own), listed)), trained, own)
    taken = _plain(taken, own.shapes)
    if taken.keys() < trained.keys() and (beside or words.AVERAGE.search(entry)):
        return _completed(taken, trained, own)
    return taken


def _fits(weights: Mapping[str, Tensor], own: Layout) -> bool:
    """Returns whether the weights fill the model. A tied tensor needs only one of its names."""
    return bool(weights) and all(
        own.shapes.get(name) == each.shape for name, each in weights.items()) and not any(
        weights.keys().isdisjoint(names) for names in own.tensors)


def inner(found: Collection[Group], entry: str, own: Layout) -> list[str]:
    """Finds the given model inside this entry, such as the network of a LightningModule."""
    weights = groups.below(found, entry)
    if _fits(_plain(weights, own.shapes), own):
        return []
    return _inner(entry, weights, own.shapes)


def loadable(found: Collection[Group], own: Layout) -> list[str]:
    """Lists the entries that give a whole model: the given one, or else one like the trained."""
    entries = []
    for group in groups.candidates(found)[:PROPOSALS_MAX]:
        try:
            weights = weights_at(found, group.entry, own)
        except Unnamed:
            continue
        if own.shapes and _fits(weights, own):
            entries.append(group.entry)
        elif own.shapes:
            entries += inner(found, group.entry, own)
        elif not _is_list(weights):
            trained = _trained(found, group.entry, own) if groups.is_average(group) else {}
            entries += _inner(group.entry, group.tensors, _shapes(trained)) or [group.entry]
    return entries
