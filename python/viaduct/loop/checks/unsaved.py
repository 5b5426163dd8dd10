"""Finds the values that a script can reach and that no seal has. It changes none of them."""
from __future__ import annotations

import collections
import contextlib
import functools
import itertools
import numbers
import re
import time
import types
import weakref
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, IterableDataset, Sampler

from ...common.tensors.inventory import accessors_of, fields_of
from ...common.tensors.local_shards import local
from .rehearsal_values import digest, is_library, is_scripts

CONTAINERS = (dict, list, tuple, set, collections.deque)
MAX_DEPTH, MAX_ITEMS, MAX_VALUES = 4, 16, 4096
SAMPLED_ELEMENTS = 64
CLOCK_RANGE_S = 3600
OF_MODULE = frozenset(vars(torch.nn.Module()))
ANY_ATTRIBUTE = {"vars", "__dict__", "getattr", "setattr", "super", "asdict"}
WITH_ADAPTERS = ("viaduct", "datasets", "torchtitan", "transformers", "lightning",
                 "pytorch_lightning")
NUMBER, LENGTH, ARRAY = "number", "length", "array"


class Value(NamedTuple):
    kind: str               # a generator counts as an array
    text: str               # differs if the value does
    identity: Any           # of an array: a weak reference, or a generator's seed
    words: tuple[str, ...]  # by which the source may set it
    holder: type | None     # of the nearest object around it
    root: str

    def is_same_object(self, other: Value) -> bool:
        if isinstance(self.identity, weakref.ref) and isinstance(other.identity, weakref.ref):
            return self.identity() is other.identity()
        return bool(self.identity == other.identity)


def is_clock(value: object) -> bool:
    return type(value) is float and not value.is_integer() and any(
        max(now - CLOCK_RANGE_S, now / 2) < value <= now
        for now in (time.time(), time.monotonic(), time.perf_counter()))


def _package(value: object) -> str:
    return str(type(value).__module__).lstrip("_").partition(".")[0]


def attributes_of(value: object) -> dict[str, Any]:
    """Without a call of the object's own __getattr__."""
    try:
        return dict(object.__getattribute__(value, "__dict__"))
    except (AttributeError, TypeError):
        return {}


def _pairs(value: Any, most: int) -> list[tuple[Any, Any]]:
    """Without a subclass's own __iter__, which may shuffle or read data."""
    base: Any = next(kind for kind in CONTAINERS if isinstance(value, kind))
    pairs = base.items(value) if base is dict else enumerate(base.__iter__(value))
    return list(itertools.islice(pairs, most))


def _is_proxy(value: object) -> bool:
    """isinstance() would make it load its object, or fail if that is gone."""
    return type(value) in weakref.ProxyTypes or any(
        "__class__" in vars(kind) for kind in type(value).__mro__[:-1])


def has_state(value: object) -> bool:
    return hasattr(type(value), "state_dict") and hasattr(type(value), "load_state_dict")


def _is_generator(value: object) -> bool:
    return isinstance(value, torch.Generator) or (
        _package(value) in ("random", "numpy") and accessors_of(value) is not None)


def is_plain(value: object) -> bool:
    return value is None or _package(value) == "numpy" or isinstance(
        value, (numbers.Number, str, torch.Tensor, *CONTAINERS))


def _is_saved_by(owner: object, key: str) -> bool:
    """Whether an object's own methods for its state may touch an attribute."""
    codes = [getattr(getattr(type(owner), name, None), "__code__", None) for name in (
        "state_dict", "load_state_dict", "get_extra_state", "set_extra_state")
        if getattr(type(owner), name, None) is not getattr(torch.nn.Module, name)]
    names = {name for code in codes if code for name in code.co_names}
    return bool(names & {key, key.lstrip("_"), *ANY_ATTRIBUTE}) or any(
        hasattr(getattr(type(owner), name, None), "__code__") and "state_dict" not in name
        for name in names)


class Saved:
    """What a restart restores, by id. The objects stay alive, so that no id is used again."""

    def __init__(self, named: Mapping[str, object], tensors: Iterable[torch.Tensor],
                 recipes: Iterable[object]) -> None:
        self.whole: dict[int, object] = {id(each): each
                                         for each in (*tensors, torch.default_generator)}
        self._tensors = [each for each in self.whole.values() if isinstance(each, torch.Tensor)]
        self.declared: dict[int, object] = {}       # as far as their state_dict() goes
        self.adapted: dict[int, object] = {}        # an adapter keeps their plain attributes
        for value in named.values():
            self._add(value, 2 * MAX_DEPTH)
        for recipe in recipes:
            self._add_order(recipe, 2 * MAX_DEPTH)

    @functools.cached_property
    def storages(self) -> set[int | None]:
        return set(map(storage_of, self._tensors))

    def _add(self, value: Any, depth: int) -> None:
        if type(value) is torch.Tensor:     # an optimizer has thousands
            self.whole[id(value)] = value
        if not depth or id(value) in self.whole or id(value) in self.declared or (
                value is None or _is_proxy(value) or isinstance(value, (numbers.Number, str))):
            return
        inner = attributes_of(value)
        if _package(value) == "viaduct" and hasattr(type(value), "kept_objects"):
            for each in value.kept_objects():
                (self.whole if _is_generator(each) else self.adapted)[id(each)] = each
            return
        if isinstance(value, torch.nn.Module):
            self.whole.update({id(each): each for each in (*value.parameters(), *value.buffers())})
            return
        if has_state(value) and is_scripts(type(value)) and not isinstance(value, CONTAINERS):
            self.declared[id(value)] = value
            inner = {key: item for key, item in inner.items() if _is_saved_by(value, key)}
        else:
            self.whole[id(value)] = value
        items = value if isinstance(value, CONTAINERS) else inner if (
            _package(value) != "viaduct" and (has_state(value) or _is_open(value))) else ()
        for _, item in _pairs(items, MAX_VALUES):
            self._add(item, depth - 1)

    def _add_order(self, value: object, depth: int) -> None:
        """A loader of the run brings its samplers and their generators back to their place."""
        if id(value) in self.whole or not depth:
            return
        self.whole[id(value)] = value
        fields = dict(zip(getattr(value, "_fields", ()), value)) if isinstance(
            value, tuple) else attributes_of(value)
        for key, item in fields.items():
            if _is_generator(item) or re.search("sampler|chooser|loader", key) or isinstance(
                    item, (Sampler, DataLoader, IterableDataset)):
                self._add_order(item, depth - 1)


def storage_of(tensor: torch.Tensor) -> int | None:
    part = local(tensor)
    is_dense = type(part) in (torch.Tensor, torch.nn.Parameter) and (
        part.layout == torch.strided and not (part.is_meta or part.is_nested or part.is_quantized))
    return part.untyped_storage().data_ptr() or None if is_dense else None


def _is_open(value: object) -> bool:
    """Whether to look at an object's attributes."""
    kind = type(value)
    if isinstance(value, (type, torch.optim.Optimizer, DataLoader, Sampler, IterableDataset)) or (
            _package(value) in WITH_ADAPTERS):
        return False
    return is_scripts(kind) or has_state(value) or fields_of(value) is not None or bool(
        re.search(r"Meter$|Ema|EMA", kind.__name__))


class Search:
    """One look. Of a tensor it reads a few elements."""

    def __init__(self, saved: Saved, variables: Mapping[str, object]) -> None:
        self._saved, self._variables = saved, variables
        self._seen = dict(saved.whole)
        self.values: dict[str, Value] = {}      # by paths like ema.shadow[0]

    def add(self, name: str, value: object) -> None:
        self._visit(name, value, Value("", "", None, (name,), None, name), MAX_DEPTH)

    def _visit(self, path: str, value: Any, place: Value, depth: int) -> None:
        if len(self.values) >= MAX_VALUES or "cache" in place.words[-1].lower() or _is_proxy(value):
            return
        if isinstance(value, numbers.Number):
            if not is_clock(value):
                self.values[path] = place._replace(kind=NUMBER, text=repr(value))
            return
        if id(value) in self._seen:
            return
        self._seen[id(value)] = value
        if found := self._array(value):
            self.values[path] = place._replace(kind=ARRAY, text=found[0], identity=found[1])
        elif isinstance(value, CONTAINERS):
            self.values[path] = place._replace(kind=LENGTH, text=f"{len(value)} items")
            for key, item in _pairs(value, MAX_ITEMS if depth else 0):
                if isinstance(key, (str, int)) and not isinstance(value, set):
                    self._visit(f"{path}[{key!r}]", item,
                                place._replace(words=(*place.words, str(key))), depth - 1)
        elif depth and isinstance(value, types.FunctionType) and not is_library(
                value.__code__.co_filename):
            for key, cell in zip(value.__code__.co_freevars, value.__closure__ or ()):
                with contextlib.suppress(ValueError):       # the cell is empty
                    if self._variables.get(key) is not cell.cell_contents:
                        self._visit(f"{path}.{key}", cell.cell_contents,
                                    place._replace(words=(key,)), depth - 1)
        elif depth and (id(value) in self._saved.adapted or _is_open(value)):
            for key, item, holder in self._parts(value):
                words = (key.rpartition(".")[2],)
                self._visit(f"{path}.{key}", item, place._replace(words=words, holder=holder),
                            depth - 1)

    def _array(self, value: Any) -> tuple[str, object] | None:
        if isinstance(value, itertools.count):
            return repr(value), None
        if _is_generator(value):
            return digest(value), isinstance(value, torch.Generator) and value.initial_seed()
        if _package(value) == "numpy" and type(value).__name__ == "ndarray":
            return digest(value.flat[::value.size // SAMPLED_ELEMENTS + 1]), weakref.ref(value)
        if not isinstance(value, torch.Tensor):
            return None
        if (storage := storage_of(value)) is None or storage in self._saved.storages:
            return None
        part = local(value).detach()
        while not part.is_contiguous():
            part = part[0]
        some = part.view(-1)[::part.numel() // SAMPLED_ELEMENTS + 1].tolist()
        return repr(some[0]) if len(some) == 1 else digest(some), weakref.ref(value)

    def _parts(self, value: object) -> Iterator[tuple[str, object, type]]:
        if not isinstance(value, torch.nn.Module):
            yield from self._unsaved("", value, id(value) in self._saved.declared)
            return
        tensors = [pair for pair in (*value.named_parameters(), *value.named_buffers())
                   if id(pair[1]) not in self._seen]
        for name, tensor in tensors[::-(len(tensors) // MAX_ITEMS + 1)]:
            yield name, tensor, type(value)
        for prefix, module in value.named_modules():
            is_new = module is value or id(module) not in self._seen
            self._seen[id(module)] = module
            if is_new and (is_scripts(type(module)) or _package(module) == "torchmetrics"):
                yield from self._unsaved(prefix and prefix + ".", module, is_scripts(type(module)))

    def _unsaved(self, prefix: str, owner: object,
                 declares: bool) -> Iterator[tuple[str, object, type]]:
        is_adapted = id(owner) in self._saved.adapted
        for key, item in attributes_of(owner).items():
            if not (key in OF_MODULE or (is_adapted and is_plain(item) and not _is_generator(item))
                    or (declares and _is_saved_by(owner, key))):
                yield prefix + key, item, type(owner)
