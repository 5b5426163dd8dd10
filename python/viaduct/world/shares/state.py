"""Finds what a micro-batch changes besides the gradients.

Such state would follow other micro-batches than under torchrun. The search has limits, so it is a
guess: `trust` overrides a find, and a rehearsal shows a miss.
"""
from __future__ import annotations

import argparse
import collections
import functools
import io
import itertools
import sys
import types
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import torch

DEPTH = 3           # of containers and plain objects below an attribute
ITEMS = 64          # of a container, from its end
WHOLE_ELEMENTS, SAMPLED_ELEMENTS = 1 << 16, 1 << 10
# Their objects keep books of the loop, and their functions use no state of the program.
LIBRARIES = frozenset((
    *getattr(sys, "stdlib_module_names", ("builtins", "logging", "threading", "abc", "typing")),
    "numpy", "torch", "torchmetrics", "transformers", "accelerate", "peft", "trl", "datasets",
    "lightning", "lightning_fabric", "pytorch_lightning", "tqdm", "rich", "wandb", "viaduct"))
_RECORDS = types.SimpleNamespace, argparse.Namespace
_PLAIN = bool, int, float, complex, str, bytes, type(None)
_OF_EACH_MODULE = frozenset(vars(torch.nn.Module()))
_HOOKS = "_forward_pre_hooks", "_forward_hooks", "_backward_hooks"

Marks = dict[tuple[str, object], object]    # by a name for the user, and a place below that name


def is_library(owner: object) -> bool:
    return str(getattr(owner, "__module__", "")).partition(".")[0] in LIBRARIES


def is_metric(kind: type) -> bool:
    """Returns whether torchmetrics adds up its state over the ranks, whoever has updated it."""
    return any(each.__module__ == "torchmetrics.metric" for each in kind.__mro__)


def _sample(tensor: torch.Tensor) -> object:
    """Takes values, because kernels and writes through `.data` do not count as versions."""
    if (type(tensor) not in (torch.Tensor, torch.nn.Parameter) or tensor.layout != torch.strided
            or tensor.is_meta or tensor.is_quantized or tensor.is_nested):
        return id(tensor)
    row = tensor.detach().reshape(-1)
    if len(row) > WHOLE_ELEMENTS:
        row = row[::len(row) // SAMPLED_ELEMENTS]
    return row.clone(memory_format=torch.contiguous_format).view(torch.uint8) if len(row) else 0


def _names(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            yield from _names(inner)


class _Walk:
    def __init__(self, trust: Collection[str], sees_weights: bool,
                 without: Iterable[object]) -> None:
        self._trust, self._sees_weights = trust, sees_weights
        self._seen = set(map(id, without))
        self.marks: Marks = {}

    def _is_new(self, value: object) -> bool:
        is_new = id(value) not in self._seen
        self._seen.add(id(value))
        return is_new

    def _attributes(self, owner: str, place: object, items: Iterable[tuple[str, object]],
                    depth: int) -> None:
        for attribute, value in items:
            name = f"{owner}.{attribute}" if owner else attribute
            if attribute not in self._trust and name not in self._trust:
                self._value(name, place, value, depth)

    def owner(self, value: object, depth: int = DEPTH) -> None:
        kind = type(value)
        if not self._is_new(value) or is_metric(kind):
            return
        items = [each for each in getattr(value, "__dict__", {}).items()
                 if each[0] not in _OF_EACH_MODULE]
        if isinstance(value, torch.nn.parallel.DistributedDataParallel):
            items = []      # they lead to the model's buffers under other names
        if isinstance(value, torch.nn.Module):
            items += [*value._buffers.items(), *value._modules.items()]
            items += [(name, hooks) for name in _HOOKS if (hooks := getattr(value, name))]
            items += value._parameters.items() if self._sees_weights else ()
        self._attributes(kind.__name__, id(value), items, depth)
        self.function(kind)

    def function(self, value: Any) -> None:
        """Follows the variables that a function or a class of the program names."""
        if not self._is_new(value):
            return
        if isinstance(value, type):
            for kind in itertools.filterfalse(is_library, value.__mro__):
                self._attributes(kind.__name__, id(kind), (
                    each for each in vars(kind).items() if not each[0].startswith("__")), DEPTH)
        elif not is_library(value):
            self._value("", None, getattr(value, "__wrapped__", None), DEPTH)
            scope, code = value.__globals__, value.__code__
            self._attributes("", id(scope), ((name, scope[name]) for name in _names(code)
                                             if name in scope), DEPTH)
            for name, cell in zip(code.co_freevars, value.__closure__ or ()):
                if cell != types.CellType():
                    self._attributes("", id(cell), [(name, cell.cell_contents)], DEPTH)

    def _value(self, name: str, place: object, value: Any, depth: int) -> None:
        key = name, place
        if isinstance(value, _PLAIN):
            self.marks[key] = value if value == value else "nan"    # noqa: PLR0124
        elif isinstance(value, torch.nn.Module):
            self.owner(value)
        elif isinstance(value, torch.nn.Parameter) and value.requires_grad:
            if self._sees_weights:      # a merge of local steps changes their values
                self.marks[key] = value._version
        elif isinstance(value, torch.Tensor):
            self.marks[key] = _sample(value)
        elif isinstance(value, (types.FunctionType, type)):
            self.function(value)
        elif isinstance(value, types.MethodType):
            self._container(name, place, (value.__self__, value.__func__), depth + 1)
        elif isinstance(value, functools.partial):
            parts = value.func, *value.args, *value.keywords.values()
            self._container(name, place, parts, depth + 1)
        elif isinstance(value, (dict, list, tuple, set, collections.deque)):
            self._container(name, place, value, depth)
        elif type(value).__module__ == "numpy" and hasattr(value, "flat"):
            self.marks[key] = value.flat[::max(1, value.size // WHOLE_ELEMENTS)].tobytes()
        elif isinstance(value, Iterator) and not isinstance(value, io.IOBase):
            self.marks[key] = object()      # its place is hidden, and it may hold data of this rank
        elif depth and (isinstance(value, _RECORDS) or not is_library(type(value))):
            self.owner(value, depth - 1)

    def _container(self, name: str, place: object, value: Any, depth: int) -> None:
        self.marks[name, place] = len(value)
        if depth and not isinstance(value, set):
            items = reversed(value.values() if isinstance(value, dict) else value)
            for index, item in enumerate(itertools.islice(items, ITEMS)):
                self._value(name, (place, index), item, depth - 1)


def marks(owners: Iterable[object], trust: Collection[str], sees_weights: bool = True,
          without: Iterable[object] = ()) -> Marks:
    """Describes these objects, and all that their attributes lead to, except for `without`.

    sees_weights: False for FSDP2, which exchanges the parameters of its modules.
    """
    walk = _Walk(trust, sees_weights, without)
    for each in owners:
        walk.owner(each)
    return walk.marks


def _is_equal(one: object, other: object) -> bool:
    if isinstance(one, torch.Tensor) and isinstance(other, torch.Tensor):
        return one.device == other.device and torch.equal(one, other)
    return type(one) is type(other) and one == other


def changed(before: Mapping[tuple[str, object], object], after: Marks) -> list[str]:
    """Returns the names of what differs."""
    return list(dict.fromkeys(key[0] for key in {**before, **after} if not (
        key in before and key in after and _is_equal(before[key], after[key]))))
