"""Finds the weights among the entries of a save. A group is a mapping or a list with tensors."""
from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Callable, NamedTuple

from ....compress.finite import PARAMETER
from .pickles import StandIn
from .tensors import Tensor

TRAINING_STATE = re.compile(r"(^|[^a-z])(opt|optim|optimizers?|scheduler|rng)([^a-z]|$)")
# A scaler is no model, but it may be that of the inputs, which the model needs.
_SCALER = re.compile(r"(^|[^a-z])scaler([^a-z]|$)")
NO_MODEL = re.compile(f"{TRAINING_STATE.pattern}|{_SCALER.pattern}")
# "opt" is also a model's name, and an optimizer with that name still has param_groups.
_STATE_ENTRY = re.compile(r"(^|[^a-z])(optim|optimizers?|scheduler|rng)([^a-z]|$)")
# A loss may have a gradient, and a learned scalar none, so only its name shows a mere record.
# Lightning keeps its records in `callbacks` and `loops`.
_RECORD = re.compile(
    r"(^|[^a-z])((step|epoch|iter|iteration|update|token|sample|count|lr|best|val|valid"
    r"|eval|test|metric|score|acc|accuracy|ppl|perplexity|grad|sched|callback|loop)s?|loss(es)?"
    r"|learning_rate|history|scaler\._?scale)([^a-z]|$)", re.IGNORECASE)
# What torch.compile, activation checkpointing and FSDP put into a name, at any depth.
_WRAPPERS = re.compile(r"(?<![^.])(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")
TENSORS_MAX, NAME_LETTERS_MAX = 1_000_000, 1000
TensorOf = Callable[[object], "Tensor | None"]


class Group(NamedTuple):
    entry: str      # the keys that lead to it, joined by dots; empty for the saved object itself
    tensors: dict[str, Tensor]
    is_training_state: bool
    arrays: tuple[str, ...] = ()    # the keys of NumPy's arrays of floats, which are never read
    parameters: frozenset[str] = frozenset()    # the keys that were saved as nn.Parameter


def _joined(entry: str, key: object) -> str:
    name = f"{entry}.{key}" if entry else str(key)
    return name[:NAME_LETTERS_MAX]


def _children(node: Any) -> list[tuple[object, Any]]:
    if isinstance(node, StandIn):
        states = node.state if isinstance(node.state, tuple) else (node.state,)    # or with slots
        return [pair for each in (node.items, node.elements, *states[:2])
                if isinstance(each, (dict, list)) for pair in _children(each)]
    if isinstance(node, dict):
        return [(key if isinstance(key, (str, int)) else f"#{at}", value)
                for at, (key, value) in enumerate(node.items())]
    return list(enumerate(node)) if type(node) in (list, tuple) else []


def _is_module(node: object) -> bool:
    return isinstance(node, StandIn) and isinstance(node.state, dict) and (
        {"_parameters", "_buffers", "_modules"} <= node.state.keys())


def _is_float_array(node: object) -> bool:
    if not (isinstance(node, StandIn) and node.maker.startswith("numpy.")
            and node.maker.endswith(("._reconstruct", "._frombuffer"))):
        return False
    parts = node.state or node.args
    return isinstance(parts, tuple) and any(
        isinstance(each, StandIn) and each.maker == "numpy.dtype" and isinstance(each.args, tuple)
        and each.args[:1] in (("f2",), ("f4",), ("f8",)) for each in parts[:3])


def _state_dict(module: StandIn) -> Iterator[tuple[str, Any]]:
    """Of a module that was saved whole. A shared layer appears under each of its names."""
    todo, count = [("", module)], 0
    while todo:
        entry, node = todo.pop()
        passing = node.state.get("_non_persistent_buffers_set")
        if isinstance(passing, StandIn) and isinstance(passing.args, tuple) and passing.args:
            passing = passing.args[0]       # before protocol 4, a set is made from a list
        names = {value for _, value in _children(passing) if isinstance(value, str)}
        own = _children(node.state["_parameters"]) + _children(node.state["_buffers"])
        inner = _children(node.state["_modules"])
        count += 1 + len(own) + len(inner) + len(names)
        if count > TENSORS_MAX:
            raise ValueError("its modules are too many, or contain themselves")
        yield from ((_joined(entry, key), value) for key, value in own if key not in names)
        todo += [(_joined(entry, key), each) for key, each in inner if _is_module(each)]


def find(root: object, tensor_of: TensorOf) -> list[Group]:
    groups, todo, seen, count = [], [("", root, False)], {id(root)}, 0
    for entry, node, is_state in todo:      # it grows, so the shortest name of an object counts
        children = [*_state_dict(node)] if isinstance(node, StandIn) and _is_module(node) else (
            _children(node))
        is_state = is_state or any(key == "param_groups" for key, _ in children)
        tensors = {}
        for key, child in children:
            if (tensor := tensor_of(child)) is not None:
                tensors[_joined("", key)] = tensor
            elif isinstance(child, (StandIn, dict, list, tuple)) and id(child) not in seen:
                seen.add(id(child))
                todo.append((_joined(entry, key), child,
                             is_state or bool(_STATE_ENTRY.search(_joined("", key)))))
        arrays = tuple(_joined("", key) for key, child in children if _is_float_array(child))
        if (count := count + len(tensors) + len(arrays)) > TENSORS_MAX:
            raise ValueError(f"it has more than {TENSORS_MAX} tensors")
        if tensors or arrays:
            parameters = frozenset(_joined("", key) for key, child in children if isinstance(
                child, StandIn) and child.maker.startswith("torch._utils._rebuild_parameter"))
            groups.append(Group(entry, tensors, is_state, arrays, parameters))
    return groups


def _floats(group: Group, dimensions: int) -> list[str]:
    return [name for name, each in group.tensors.items()
            if not group.is_training_state and len(each.shape) >= dimensions
            and ("float" in each.dtype or "complex" in each.dtype)]


def candidates(groups: Collection[Group]) -> list[Group]:
    """The groups that may be a model. Beside a matrix, vectors are statistics or logs."""
    groups = [each for each in groups if not _SCALER.search(each.entry)]
    return ([each for each in groups if _floats(each, 2)]
            or [each for each in groups if _floats(each, 1)])


def has_model(groups: Collection[Group], own: Collection[str]) -> bool:
    """Predictions and caches have no name of a layer's tensor. own: the model's, if it is known."""
    ends = {name.rpartition(".")[2] for name in own}
    return any(PARAMETER.search(name) or name.rpartition(".")[2] in ends
               for group in candidates(groups) for name in group.tensors)


def below(groups: Collection[Group], entry: str) -> dict[str, Tensor]:
    """The tensors whose whole names begin with the entry, which may end inside a group's keys."""
    prefix = f"{entry}." if entry else ""
    named = ((_joined(group.entry, key), tensor)
             for group in groups for key, tensor in group.tensors.items())
    return {name.removeprefix(prefix): tensor for name, tensor in named if name.startswith(prefix)}


def _is_record(group: Group, key: str) -> bool:
    """A scalar that only describes the training, such as the best loss."""
    return not (group.tensors[key].shape or key in group.parameters) and bool(
        _RECORD.search(_joined(group.entry, key)))


def left_out(groups: Collection[Group], taken: Mapping[str, Tensor]) -> list[str]:
    """The entries with numbers that a model could need, such as a normalizer or a temperature."""
    ids, names = set(map(id, taken.values())), []
    for group in groups:
        others = [key for key in _floats(group, 0)
                  if id(group.tensors[key]) not in ids and not _is_record(group, key)]
        others += () if group.is_training_state else group.arrays
        is_whole = group.entry and others and ids.isdisjoint(map(id, group.tensors.values()))
        names += [group.entry] if is_whole else [
            _joined(group.entry, key.partition(".")[0]) for key in others]
    return list(dict.fromkeys(names))


def plain_names(saved: Collection[str], own: Collection[str]) -> dict[str, str]:
    """The saved names without the prefixes of wrappers. own: the model's names, if it is known."""
    names = {name: name if name in own else _WRAPPERS.sub("", name) for name in saved}
    if own:
        names = {name: plain if plain in own else plain.removeprefix("module.")
                 for name, plain in names.items()}
    elif all(plain.startswith("module.") for plain in names.values()):
        names = {name: plain.removeprefix("module.") for name, plain in names.items()}
    return names if len(set(names.values())) == len(names) else {name: name for name in saved}
