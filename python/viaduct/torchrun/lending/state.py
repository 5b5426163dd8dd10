"""Finds what a micro-batch changes besides the gradients.

Such state would follow other micro-batches than under torchrun. The search has limits, so it is a
guess: `trust` overrides a find, and a rehearsal shows a miss.

No step at the beginning goes without the search, because a rare change would pass a sample. A
step's first micro-batch is exempt, because it may fill caches or receive buffers. The search enters
installed packages, because a model may come from one. It cannot see data that a subclass of the
Trainer passes beside the batch.
"""
from __future__ import annotations

import argparse
import collections
import dataclasses
import enum
import functools
import io
import itertools
import types
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import torch

from ...common.tensors import hashes
from .installed import is_library, is_of_library, is_own

DEPTH = 3           # of containers and plain objects below an attribute
ITEMS, PLAIN_ITEMS = 64, 1 << 14    # of a container, from its end: any, and numbers or texts
WHOLE_ELEMENTS = 1 << 16
CLASSES_MAX = 1024
_RECORDS = types.SimpleNamespace, argparse.Namespace
_PLAIN = bool, int, float, complex, str, bytes, type(None)
_CONTAINERS = dict, list, tuple, set, collections.deque
_OF_EACH_MODULE = frozenset(vars(torch.nn.Module()))
_HOOKS = "_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks"
_HOOKS_OF_WEIGHT = "_backward_hooks", "_post_accumulate_grad_hooks"

Marks = dict[tuple[str, object], object]    # by a name for the user, and a place below that name


class Weights(enum.Enum):
    """Says what shows that the program has changed a weight."""

    UNSEEN = enum.auto()        # FSDP2 exchanges the parameters of its modules
    VERSIONS = enum.auto()      # local steps write other values, also around an evaluation
    VALUES = enum.auto()


@functools.lru_cache(maxsize=CLASSES_MAX)
def _is_metric_class(kind: type) -> bool:
    return any(each.__module__ == "torchmetrics.metric" for each in kind.__mro__)


def is_metric(value: object) -> bool:
    """Returns whether torchmetrics adds up its state over the ranks, whoever has updated it."""
    kind: type = type(value)
    return _is_metric_class(kind)


def _is_readable(tensor: torch.Tensor) -> bool:
    return (type(tensor) in (torch.Tensor, torch.nn.Parameter) and tensor.layout == torch.strided
            and not (tensor.is_meta or tensor.is_quantized or tensor.is_nested))


def _buffer(buffer: torch.Tensor | None) -> object:
    """Returns a buffer, or a hash of all of a large one: a memory bank may change in a few rows."""
    if buffer is None or not _is_readable(buffer) or buffer.numel() <= WHOLE_ELEMENTS:
        return buffer
    return hashes.box_hash(buffer.detach(), (0,) * buffer.dim())


def _own_attributes(value: object) -> list[tuple[str, object]]:
    items = [each for each in getattr(value, "__dict__", {}).items()
             if each[0] not in _OF_EACH_MODULE]
    if hasattr(type(value), "__slots__"):
        items += [(name, getattr(value, name, None)) for kind in type(value).__mro__
                  for name, slot in vars(kind).items()
                  if isinstance(slot, types.MemberDescriptorType)]
    return items


def _is_followed(value: object) -> bool:
    """Returns whether the search enters an object.

    A library's dataclasses, such as a model's config, take any attribute of the program.
    """
    if type(value).__name__ == "TrainerControl":    # a signal's handler sets its flags at any time
        return False
    return (isinstance(value, (*_RECORDS, torch.optim.Optimizer))
            or dataclasses.is_dataclass(value) or not is_library(type(value)))


def _names(code: types.CodeType) -> Iterator[str]:
    yield from code.co_names
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType):
            yield from _names(inner)


class _Walk:
    def __init__(self, trust: Collection[str], weights: Weights, without: Iterable[object]) -> None:
        self._trust, self._weights = trust, weights
        self._seen = set(map(id, without))
        self.marks: Marks = {}
        # Modules and functions wait here, because a chain of them has no limit.
        self.later: collections.deque[tuple[Callable[[Any], None], object]] = collections.deque()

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
        if not self._is_new(value) or is_metric(value):
            return
        items = _own_attributes(value)
        if isinstance(value, torch.nn.parallel.DistributedDataParallel):
            items = []      # they lead to the model's buffers under other names
        if isinstance(value, torch.optim.Optimizer):    # a micro-batch may step its schedule
            groups = value.param_groups
            items = [] if is_library(kind) else [each for each in items if each[1] is not groups]
            items += [(str(key), [group.get(key) for group in groups])
                      for key in dict.fromkeys(itertools.chain(*groups)) if key != "params"]
        if isinstance(value, torch.nn.Module):
            items += zip(value._buffers, map(_buffer, value._buffers.values()))
            items += value._modules.items()
            items += [(name, hooks) for name in _HOOKS if (hooks := getattr(value, name))]
            items += value._parameters.items() if self._weights != Weights.UNSEEN else ()
        self._attributes(kind.__name__, id(value), items, depth)
        if id(kind) not in self._seen:
            self.later.append((self.function, kind))

    def function(self, value: Any) -> None:
        """Follows the variables that a function or a class of the program names."""
        if not self._is_new(value):
            return
        if isinstance(value, type):
            for kind in itertools.filterfalse(is_library, value.__mro__):
                self._attributes(kind.__name__, id(kind), (
                    each for each in vars(kind).items()
                    if not each[0].startswith("__") or each[0] == "__call__"), DEPTH)
        elif not is_library(value):
            code = value.__code__
            self._attributes(value.__name__, id(value), [
                *vars(value).items(), ("__defaults__", value.__defaults__),
                ("__kwdefaults__", value.__kwdefaults__)], DEPTH)
            self._variables(value.__globals__, dict.fromkeys(_names(code)), DEPTH)
            for name, cell in zip(code.co_freevars, value.__closure__ or ()):
                if cell != types.CellType():
                    self._attributes("", id(cell), [(name, cell.cell_contents)], DEPTH)

    def _variables(self, scope: Mapping[str, object], names: Collection[str], depth: int) -> None:
        """Looks for these names in a module, and in the program's modules among them."""
        if is_of_library(scope.get("__name__")):
            return
        items = [(name, scope[name]) for name in names if name in scope]
        module = str(scope.get("__name__", ""))
        self._attributes("" if module == "__main__" else module, id(scope), items, DEPTH)
        for name, value in items if depth else ():
            if isinstance(value, types.ModuleType) and name not in self._trust and is_own(
                    vars(value)):
                self._variables(vars(value), names, depth - 1)

    def _tensor(self, name: str, place: object, value: torch.Tensor) -> None:
        """Marks a tensor by its values: kernels and writes through `.data` change no version."""
        is_weight = isinstance(value, torch.nn.Parameter) and value.requires_grad
        if is_weight and self._weights == Weights.UNSEEN:
            return
        is_whole = not is_weight and _is_readable(value) and value.numel() <= WHOLE_ELEMENTS
        if not (is_whole or value.is_inference()):
            self.marks[name, (place, "version")] = value._version
        for hooks in _HOOKS_OF_WEIGHT if is_weight else ():
            if found := getattr(value, hooks, None):
                self._container(name, (place, hooks), found, DEPTH)
        if is_weight and self._weights == Weights.VERSIONS:
            return
        if not _is_readable(value):
            self.marks[name, place] = id(value)
        elif value.numel():
            row = value.detach() if is_whole else hashes.sample(value.detach())
            self.marks[name, place] = row.clone(
                memory_format=torch.contiguous_format).view(-1).view(torch.uint8)

    def _value(self, name: str, place: object, value: Any, depth: int) -> None:
        key = name, place
        if isinstance(value, _PLAIN):
            self.marks[key] = value if value == value else "nan"    # noqa: PLR0124
        elif type(value) in _CONTAINERS:    # first, because a model has thousands
            self._container(name, place, value, depth)
        elif isinstance(value, torch.nn.Module):
            self.later.append((self.owner, value))
        elif isinstance(value, torch.Tensor):
            self._tensor(name, place, value)
        elif isinstance(value, (types.FunctionType, type)):
            self.later.append((self.function, value))
        elif isinstance(value, (staticmethod, classmethod)):
            self._value(name, place, value.__func__, depth)
        elif isinstance(value, property):
            self._value(name, place, value.fget, depth)
        elif isinstance(value, types.MethodType):
            self._container(name, place, (value.__self__, value.__func__), depth + 1)
        elif isinstance(value, functools.partial):
            parts = value.func, *value.args, *value.keywords.values()
            self._container(name, place, parts, depth + 1)
        elif isinstance(value, _CONTAINERS):
            self._container(name, place, value, depth)
        elif isinstance(value, (collections.UserDict, collections.UserList)):
            self._container(name, place, value.data, depth)
        elif type(value).__module__ == "numpy" and hasattr(value, "flat"):
            self.marks[key] = value.flat[::max(1, value.size // WHOLE_ELEMENTS)].tobytes()
        elif isinstance(value, itertools.count):
            self.marks[key] = repr(value)
        elif isinstance(value, Iterator) and not isinstance(value, io.IOBase):
            self.marks[key] = object()      # its place is hidden, and it may hold data of this rank
        elif depth and _is_followed(value):
            self.owner(value, depth - 1)

    def _container(self, name: str, place: object, value: Any, depth: int) -> None:
        self.marks[name, place] = len(value)
        if depth and len(value) and not isinstance(value, set):
            items = reversed(value.values() if isinstance(value, dict) else value)
            for index, item in enumerate(itertools.islice(items, ITEMS)):
                self._value(name, (place, index), item, depth - 1)
            if len(value) > ITEMS:
                self.marks[name, (place, "plain")] = [
                    each for each in itertools.islice(items, PLAIN_ITEMS) if type(each) in _PLAIN]


def marks(owners: Iterable[object], trust: Collection[str], weights: Weights = Weights.VALUES,
          without: Iterable[object] = ()) -> Marks:
    """Describes these objects, and all that their attributes lead to, except for `without`."""
    walk = _Walk(trust, weights, without)
    walk.later.extend((walk.owner, each) for each in owners)
    while walk.later:
        visit, value = walk.later.popleft()
        visit(value)
    return walk.marks


def _is_equal(one: object, other: object) -> bool:
    if isinstance(one, torch.Tensor) and isinstance(other, torch.Tensor):
        return one.device == other.device and torch.equal(one, other)
    return type(one) is type(other) and one == other


def _equal_samples(before: Marks, after: Marks) -> set[tuple[str, object]]:
    """Compares all samples of a device at once, because each comparison waits for a GPU."""
    devices: dict[torch.device, list[Any]] = {}
    for key, one in before.items():
        if (isinstance(one, torch.Tensor) and isinstance(other := after.get(key), torch.Tensor)
                and (one.device, one.shape) == (other.device, other.shape)):
            devices.setdefault(one.device, []).append((key, one, other))
    columns = (zip(*rows) for rows in devices.values())
    return {key for keys, ones, others in columns
            if torch.equal(torch.cat(ones), torch.cat(others)) for key in keys}


def changed(before: Marks, after: Marks) -> list[str]:
    """Returns the names of what differs."""
    equal = _equal_samples(before, after)
    return list(dict.fromkeys(key[0] for key in {**before, **after} if key not in equal and not (
        key in before and key in after and _is_equal(before[key], after[key]))))
