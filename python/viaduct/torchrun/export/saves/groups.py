"""Finds the weights among the entries of a save. A group is a mapping or a list with numbers."""
from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

from ....common.native.finite import is_parameter
from . import pickles, tensors, torch_save, values, words
from .pickles import StandIn
from .tensors import Tensor

# What torch.compile, activation checkpointing and FSDP put into a name, at any depth.
_WRAPPERS = re.compile(r"(?<![^.])(_orig_mod|_checkpoint_wrapped_module|_fsdp_wrapped_module)\.")
TENSORS_MAX, NAME_LETTERS_MAX, ALL_LETTERS_MAX = 1_000_000, 1000, 100_000_000
NUMBERS_MAX = 100_000       # Python's numbers; those of the deepest entries are passed over
_STATE_KEYS = ("param_groups", "growth_factor")     # of an optimizer, and of a GradScaler
_GENERATOR = "MT19937"      # begins the random state of NumPy


class Group(NamedTuple):
    entry: str      # the keys that lead to it, joined by dots; empty for the saved object itself
    tensors: dict[str, Tensor]
    is_training_state: bool = False
    # Never weights: NumPy's arrays, and the tensors that a module has outside its state.
    others: Mapping[str, Tensor] = {}
    numbers: Mapping[str, Tensor] = {}          # Python's
    parameters: frozenset[str] = frozenset()    # the keys that were saved as nn.Parameter


class _Place(NamedTuple):
    """A place in a save. It has no name, because a save may have millions without a tensor."""

    node: Any
    parent: _Place | None = None
    key: str = ""
    depth: int = 0
    is_state: bool = False
    is_attribute: bool = False

    def entry(self) -> str:
        keys, place = [], self
        while place.parent:
            keys.append(place.key)
            place = place.parent
        return ".".join(reversed(keys))[:NAME_LETTERS_MAX]


def joined(entry: str, key: object) -> str:
    name = f"{entry}.{key}" if entry else str(key)
    return name[:NAME_LETTERS_MAX]


def _children(node: Any) -> list[tuple[object, Any]]:
    if isinstance(node, StandIn):
        states = node.state if isinstance(node.state, tuple) else (node.state,)    # or with slots
        # A named tuple has its values as arguments, and no names for them.
        args = node.args if isinstance(node.args, tuple) and node.maker != pickles.STORED else ()
        return [pair for each in (node.items, node.elements, *states[:2], list(args))
                if isinstance(each, (dict, list)) for pair in _children(each)]
    if isinstance(node, dict):
        return [(key if isinstance(key, (str, int)) else f"#{at}", value)
                for at, (key, value) in enumerate(node.items())]
    return list(enumerate(node)) if type(node) in (list, tuple) else []


def _is_module(node: object) -> bool:
    return isinstance(node, StandIn) and isinstance(node.state, dict) and (
        {"_parameters", "_buffers", "_modules"} <= node.state.keys())


def _of_module(module: StandIn) -> Iterator[tuple[str, Any, bool]]:
    """Yields a whole saved module's state in PyTorch's order, and its other attributes.

    A shared layer appears under each of its names.
    """
    todo, count = [("", module)], 0
    while todo:
        entry, node = todo.pop()
        passing = node.state.get("_non_persistent_buffers_set")
        if isinstance(passing, StandIn) and isinstance(passing.args, tuple) and passing.args:
            passing = passing.args[0]       # before protocol 4, a set is made from a list
        names = {value for _, value in _children(passing) if isinstance(value, str)}
        own = _children(node.state["_parameters"]) + _children(node.state["_buffers"])
        inner = _children(node.state["_modules"])
        count += len(own) + len(inner) + len(names) + len(node.state) // 8 + 1
        if count > TENSORS_MAX:
            raise ValueError("its modules are too many, or contain themselves")
        yield from ((joined(entry, key), value, False) for key, value in own if key not in names)
        for key, value in _children(node.state):
            if isinstance(value, StandIn) and value.maker.endswith(".ScriptObject"):
                yield joined(entry, key), value, False
            elif not str(key).startswith("_"):
                yield joined(entry, key), value, True
        todo += [(joined(entry, key), each) for key, each in reversed(inner) if _is_module(each)]


class _Search:
    """Searches a save breadth first, so that the shortest name of an object counts."""

    def __init__(self, root: object) -> None:
        self.todo, self._seen = [_Place(root)], {id(root)}
        self._visits = self._tensors = self._numbers = self._letters = 0

    def _follow(self, place: _Place, key: str, child: Any, is_attribute: bool) -> None:
        if isinstance(child, (StandIn, dict, list, tuple)) and child and (
                id(child) not in self._seen):
            if place.depth == pickles.DEPTH_MAX:
                raise ValueError(pickles.TOO_DEEP)
            self._seen.add(id(child))
            self.todo.append(_Place(child, place, key, place.depth + 1, place.is_state or bool(
                words.STATE_ENTRY.search(key)), is_attribute))

    def _is_number(self, place: _Place, child: Any) -> bool:
        if place.is_state or self._numbers >= NUMBERS_MAX:
            return False
        self._visits += len(child) if type(child) in (list, tuple) else 0
        return self._visits <= 2 * pickles.OPCODES_MAX and values.is_python(child)

    def group_at(self, place: _Place) -> Group | None:
        children = [*_of_module(place.node)] if _is_module(place.node) else [
            (joined("", key), child, False) for key, child in _children(place.node)]
        if any(key in _STATE_KEYS or (isinstance(child, str) and child == _GENERATOR)
               for key, child, _ in children):
            place = place._replace(is_state=True)
        found: dict[str, Tensor] = {}
        others: dict[str, Tensor] = {}
        numbers: dict[str, Any] = {}
        for key, child, is_attribute in children:
            is_attribute = is_attribute or place.is_attribute
            if (tensor := torch_save.tensor(child)) is not None:
                (others if is_attribute else found)[key] = tensor
            elif key.endswith("._packed_params") and not is_attribute:      # a quantized layer
                found[key] = tensors.unreadable(torch_save.NOT_PLAIN)
            elif values.is_numpy(child):
                if not place.is_state and (tensor := values.tensor(child)):
                    (others if tensor.shape else numbers)[key] = tensor
            elif self._is_number(place, child):
                numbers[key] = values.tensor(child)
                self._numbers += 1
            else:
                self._follow(place, key, child, is_attribute)
        entry = place.entry() if found or others or numbers else None
        self._count(len(children), len(found) + len(others), entry or "")
        parameters = frozenset(key for key, child, _ in children if isinstance(
            child, StandIn) and child.maker.startswith("torch._utils._rebuild_parameter"))
        return None if entry is None else Group(entry, found, place.is_state, others, numbers,
                                                parameters)

    def _count(self, visits: int, found: int, entry: str) -> None:
        self._visits += visits
        self._tensors += found
        self._letters += len(entry)
        if self._tensors > TENSORS_MAX:
            raise ValueError(f"it has more than {TENSORS_MAX} tensors")
        if self._visits > 2 * pickles.OPCODES_MAX or self._letters > ALL_LETTERS_MAX:
            raise ValueError("its entries are too many, or their names too long")


def find(root: object) -> list[Group]:
    search = _Search(root)
    return [group for place in search.todo if (group := search.group_at(place))]     # it grows


def of_value(root: object) -> list[Group]:
    """Finds the groups of any value. One array or one list of numbers gets an empty key."""
    is_one = values.is_numpy(root) or values.is_python(root) or torch_save.tensor(root) is not None
    return find({"": root} if is_one else root)


def floats(group: Group, dimensions: int) -> list[str]:
    return [name for name, each in group.tensors.items()
            if not group.is_training_state and len(each.shape) >= dimensions and each.is_float]


def has_layers(group: Group) -> bool:
    return any(is_parameter(name) for name in group.tensors)


def is_average(group: Group) -> bool:
    return bool(words.AVERAGE.search(group.entry))


def candidates(groups: Collection[Group]) -> list[Group]:
    """Returns the groups that may be a model. Beside a matrix, vectors are statistics or logs.

    Beside the layers of a model, so are matrices whose names say so.
    """
    groups = [each for each in groups if not words.SCALER.search(each.entry)]
    dimensions = 2 if any(floats(each, 2) for each in groups) else 1
    found = [each for each in groups if floats(each, dimensions)]
    if not any(map(has_layers, found)):
        return found
    return [each for each in found if has_layers(each) or is_average(each) or not all(
        words.is_other_than_model(joined(each.entry, key)) for key in floats(each, dimensions))]


def has_model(groups: Collection[Group], own: Collection[str]) -> bool:
    """Returns whether a tensor is named as in a layer, unlike predictions and caches.

    own: the model's names, if it is known.
    """
    ends = {name.rpartition(".")[2] for name in own}
    return any(is_parameter(name) or name.rpartition(".")[2] in ends
               for group in candidates(groups) for name in group.tensors)


def below(groups: Collection[Group], entry: str) -> dict[str, Tensor]:
    """Returns the tensors whose whole names begin with the entry, which may end inside a key."""
    prefix = f"{entry}." if entry else ""
    named = ((joined(group.entry, key), tensor)
             for group in groups for key, tensor in group.tensors.items())
    return {name.removeprefix(prefix): tensor for name, tensor in named if name.startswith(prefix)}


def plain_names(saved: Collection[str], own: Collection[str]) -> dict[str, str]:
    """Maps saved names to those without wrappers' prefixes. own: the model's names, if known."""
    names = {name: name if name in own else _WRAPPERS.sub("", name) for name in saved}
    if own:
        names = {name: plain if plain in own else plain.removeprefix("module.")
                 for name, plain in names.items()}
    elif all(plain.startswith("module.") for plain in names.values()):
        names = {name: plain.removeprefix("module.") for name, plain in names.items()}
    return names if len(set(names.values())) == len(names) else {name: name for name in saved}
