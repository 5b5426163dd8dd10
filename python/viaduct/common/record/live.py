"""Finds the models that train in this process, and describes each."""
from __future__ import annotations

import gc
import itertools
import math
import weakref
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from ..tensors import hashes
from ..tensors.local_shards import is_distributed, local, unwrap
from . import survey
from .format import BUFFER, DERIVED, FROZEN, MOVING, PACKED, TRAINED, Model, Tensor
from .merges import Merges
from .survey import Held
from .values import PLAIN, Values, readable

MARKED_TENSORS, MODELS_MAX = 16, 16
# After so many changes, a tensor counts as one that the training moves, and is hashed no more.
CHANGES_MAX = {FROZEN: 2, BUFFER: 1, DERIVED: 1}
_PACKS = {torch.int8, torch.uint8, torch.int32}
_DTYPES = {each: str(each).removeprefix("torch.") for each in vars(torch).values()
           if isinstance(each, torch.dtype)}


def _kinds(base: type) -> Iterator[type]:
    yield base
    below: list[type] = type.__subclasses__(base)
    for kind in below:
        yield from _kinds(kind)


def _all_modules() -> list[Any]:
    """In one call of C code: another thread fails if the list still holds its unfinished tuple."""
    kinds = set(map(id, _kinds(torch.nn.Module)))
    objects, same = itertools.tee(itertools.chain.from_iterable(
        itertools.starmap(gc.get_objects, [()])))
    found = list(itertools.compress(objects, map(kinds.__contains__, map(id, map(type, same)))))
    return [each for each in found if "_modules" in each.__dict__]


def _roots() -> list[tuple[torch.nn.Module, list[torch.Tensor]]]:
    """The outermost modules of this process, with their parameters."""
    modules = _all_modules()
    inner = {id(child) for each in modules for child in _children(each)}
    return [(each, [held.tensor for held in survey.tensors_of(survey.modules_of(each))
                    if held.is_parameter]) for each in modules if id(each) not in inner]


def _children(module: Any) -> list[Any]:
    return [child for _, child in module._modules.items()]      # TorchScript's map has no more


def _lasting(root: torch.nn.Module) -> torch.nn.Module:
    """A model may outlive its wrappers. But only that of FSDP 1 knows the model's shapes."""
    inner = unwrap(root)
    return next((module for prefix, module, kind in survey.modules_of(root)
                 if kind.is_flat and not prefix), inner)


def _is_replica(root: torch.nn.Module) -> bool:
    """Whether DDP keeps it equal to the model of a lower rank."""
    groups = (vars(module).get("process_group") for _, module, kind in survey.modules_of(root)
              if kind.is_parallel)
    return any(group is not None and group.rank() > 0 for group in groups)


def _is_packed(held: Held) -> bool:
    tensor = held.tensor
    return bool(held.shape) and held.is_persistent and not tensor.requires_grad and (
        tensor.dtype in _PACKS or (tensor.itemsize == 1 and tensor.is_floating_point())
        or not (held.flat or type(local(tensor)) in PLAIN))


def roles_of(helds: list[Held]) -> list[str]:
    """As if none of them trained."""
    packed = {held.prefix for held in helds if _is_packed(held)}
    return [DERIVED if not held.is_persistent
            else PACKED if held.prefix in packed and held.key != "bias"
            else FROZEN if held.is_parameter else BUFFER for held in helds]


def _mark(trained: list[Held]) -> float | None:
    """It tells replicas from parts of a model that have the same shapes. None for shards."""
    owns = [None if held.flat or is_distributed(held.tensor) else readable(held.tensor)
            for held in trained[::len(trained) // MARKED_TENSORS + 1]]
    if not owns or any(own is None for own in owns):
        return None
    mark = sum(hashes.sum_of_squares(hashes.sample(own).view(own.dtype))
               for own in owns if own is not None and own.numel() and own.is_floating_point())
    return float(mark) if math.isfinite(mark) else None


class Watched:
    """A model that trains. Its last description outlives it."""

    def __init__(self, root: torch.nn.Module, is_guess: bool) -> None:
        self.root, self.is_guess = weakref.ref(_lasting(root)), is_guess
        self.is_replica = _is_replica(root)
        self.has_peers = any(kind.is_parallel for _, _, kind in survey.modules_of(root))
        self.model: Model | None = None
        self.mark: float | None = None
        self._values = Values()
        self._optimizers: dict[str, int] = {}      # by name, since FSDP exchanges its parameters

    def describe(self, optimizers: Mapping[int, int], merges: Merges) -> Model | None:
        """optimizers: for the id of each parameter, the number of its optimizer."""
        if (root := self.root()) is None or self.is_replica:
            return self.model
        modules = survey.modules_of(root)
        helds = survey.tensors_of(modules)
        names = [held.prefix + held.key for held in helds]
        self._note_trained(names, helds, optimizers)
        firsts: dict[object, str] = {}
        rows, wanted = [], {}
        for name, held, role in zip(names, helds, roles_of(helds)):
            first = firsts.setdefault(held.flat or id(held.tensor), name)
            role = TRAINED if name in self._optimizers else role
            rows.append((name, first, held, role))
            if self._values.changes(first) < CHANGES_MAX.get(role, 0) and not held.flat:
                wanted[first] = held.tensor
        undone = merges.undone_in(modules)
        rounded = {first: undone[name] for name, first, _, role in rows
                   if name in undone and role == FROZEN}
        values = self._values.of({name: wanted[name] for name in wanted if name not in rounded})
        tensors = {}
        for name, first, held, role in rows:
            value = values.get(first)
            if first in rounded:
                value = rounded[first][1] if rounded[first][0] == held.tensor.dtype else None
            elif role in CHANGES_MAX and self._values.changes(first) >= CHANGES_MAX[role]:
                role, value = role if role == DERIVED else MOVING, None
            tensors[name] = Tensor(held.shape, _DTYPES[held.tensor.dtype], role,
                                   self._optimizers.get(name, 0), first * (first != name), value)
        if not self.has_peers:
            self.mark = _mark([held for _, _, held, role in rows if role == TRAINED])
        self.model = Model(tensors, survey.settings_of(modules), self.is_guess, bool(rounded))
        return self.model

    def _note_trained(self, names: list[str], helds: list[Held],
                      optimizers: Mapping[int, int]) -> None:
        for name, held in zip(names, helds):
            if held.is_parameter and held.tensor.requires_grad and (
                    self.is_guess or id(held.tensor) in optimizers):
                self._optimizers[name] = optimizers.get(id(held.tensor), 0)


class Models:
    """Those that the optimizers of this process train."""

    def __init__(self) -> None:
        self._watched: list[Watched] = []       # the newest first
        self._optimizers: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
        self.merges = Merges()
        self._count = itertools.count()
        self._known: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()

    def add_optimizer(self, optimizer: Any) -> bool:
        """Returns whether it trains a model that is known already."""
        self._optimizers[next(self._count)] = optimizer
        return any(id(each) in self._known
                   for group in optimizer.param_groups for each in group["params"])

    def _numbers(self) -> dict[int, int]:
        return {id(each): number for number, optimizer in self._optimizers.items()
                for group in optimizer.param_groups for each in group["params"]}

    def search(self) -> None:
        """An optimizer may have only copies of the parameters, and a program may have none.

        Then each model that can train counts.
        """
        roots, numbers = _roots(), self._numbers()
        sure = [(root, own) for root, own in roots if any(id(each) in numbers for each in own)]
        found = sure or [(root, own) for root, own in roots
                         if not self._watched and any(each.requires_grad for each in own)]
        living = [each for each in self._watched if each.root() is not None]
        for root, own in sorted(found, key=lambda row: sum(each.numel() for each in row[1])):
            self._known.update({id(each): each for each in own})
            if not any(each.root() is _lasting(root) for each in living):
                self._watched = living = [Watched(root, not sure), *living][:MODELS_MAX]

    def describe(self) -> list[Model]:
        numbers = self._numbers()
        return [model for each in self._watched if (model := each.describe(numbers, self.merges))]

    def mark(self) -> float | None:
        """Of the last description."""
        return next((each.mark for each in self._watched), None)
