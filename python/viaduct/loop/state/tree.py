"""Turns a script's values into JSON and a list of tensors. tree_reader.py is the way back.

None, bool, int, float and str stand for themselves. All else is a list that begins with a tag.
"""
from __future__ import annotations

import collections
import contextlib
import enum
import functools
import inspect
import pathlib
import sys
import weakref
from types import ModuleType
from typing import Any, TypedDict

import torch

from ...common.tensors.inventory import (
    MAX_DEPTH,
    SCALARS,
    Inventory,
    accessors_of,
    fields_of,
    layout_of,
)
from ...common.tensors.local_shards import box_of, is_distributed, local
from ...errors import ViaductError
from .tensor_file import DTYPE_NAMES, Item

SEQUENCES: dict[Any, str] = {kind: kind.__name__ for kind in (
    list, tuple, set, frozenset, torch.Size, collections.deque)}
MAPPINGS: dict[Any, str] = {kind: kind.__name__ for kind in (
    dict, collections.OrderedDict, collections.Counter, collections.defaultdict)}
FACTORIES = {kind.__name__: kind for kind in (int, float, str, bool, list, tuple, set, dict,
                                              collections.Counter, collections.OrderedDict)}
# Parts of a script's set-up that a state_dict may refer to.
SET_UP = ("ProcessGroup", "DeviceMesh", "Logger")
WAY_OUT = ("Name only numbers, strings, tensors, arrays and containers of them, or give the object "
           "state_dict() and load_state_dict().")


class TensorOptions(TypedDict, total=False):
    """How to make a tensor again."""

    like: str                   # the parameter that has its layout and device
    mesh: list[object]
    shards: list[int | None]    # the sharded dimension, for each axis of the mesh
    device: str
    order: list[int]            # of its dimensions in memory
    in_place: bool


def class_name(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def find_class(name: str) -> Any:
    """Among what the script has imported. It imports nothing and calls nothing."""
    module, _, inner = name.partition(":")
    found: Any = sys.modules.get(module)
    for word in inner.split("."):
        found = getattr(found, "__dict__", {}).get(word)
    return found if isinstance(found, type) else None


def code_name(value: object) -> str | None:
    """The name of a function or the like, which the restarted script makes again."""
    if isinstance(value, functools.partial):
        return code_name(value.func) or "partial"
    if inspect.isroutine(value) or isinstance(value, type) or inspect.ismodule(value):
        return str(getattr(value, "__name__", ""))
    return type(value).__name__ if type(value).__name__ in SET_UP else None


class Origins:
    """What the script had made before its first step, and so makes again after a restart."""

    def __init__(self) -> None:
        self.open = True
        self._arrays: dict[str, Any] = {}
        self._objects: set[tuple[str, str]] = set()

    def is_first(self, path: str, array: object) -> bool:
        """Whether a tensor is the one from the start. Only such a one is restored in place: after
        `best = tensor`, the one from the start may be a view of the data set."""
        if self.open:
            self._arrays.setdefault(path, weakref.ref(array))
        return path in self._arrays and self._arrays[path]() is array

    def replaced(self, path: str) -> None:
        self._arrays[path] = lambda: None

    def was_there(self, path: str, kind: str) -> bool:
        if self.open:
            self._objects.add((path, kind))
        return (path, kind) in self._objects


class Writer:
    """`copied` marks values that a state_dict() gave, and that load_state_dict() takes back."""

    def __init__(self, inventory: Inventory, origins: Origins) -> None:
        self.items: dict[str, Item] = {}
        self.tensors: dict[int, Any] = {}       # all that were met, by id
        self._inventory, self._origins = inventory, origins
        self._paths: dict[int, tuple[str, Any]] = {}
        self._depth = 0

    def add(self, key: str, tensor: torch.Tensor) -> Item:
        self.tensors[id(tensor)] = tensor
        while key in self.items:
            key += "'"
        shape = tuple(tensor.shape)
        if type(tensor) in (torch.Tensor, torch.nn.Parameter):
            first, part = (0,) * len(shape), local(tensor)
        else:
            try:
                first, part = box_of(tensor).first, local(tensor)
            except ValueError as why:
                raise ViaductError(f"cannot save '{key}': {why}") from None
            if type(part).__torch_dispatch__ is not torch.Tensor.__torch_dispatch__:
                raise self._refusal(key, part, "Keep its values in plain tensors.")
        if part.is_meta or part.is_quantized or part.is_nested or part.layout != torch.strided:
            raise ViaductError(f"cannot save '{key}': a meta, quantized, nested or compressed "
                               "tensor. Keep its values in a dense or a sparse COO tensor.")
        item = Item(key, part, shape, first)
        if part.numel():
            self.items[key] = item
        return item

    def write(self, value: object, path: str, copied: bool = False, like: str | None = None) -> Any:
        """`like` names a parameter whose sharding the value's tensors may follow."""
        kind = type(value)
        if kind in SCALARS:
            return ["int", hex(value)] if type(value) is int and value.bit_length() > 64 else value
        if not copied and self._origins.open and hasattr(kind, "__array__"):
            with contextlib.suppress(TypeError):        # a number has no weak references
                self._origins.is_first(path, value)     # also if it is saved as a reference
        if not copied and id(value) in self._paths:
            return ["same", self._paths[id(value)][0]]
        if isinstance(value, torch.Tensor):
            return self._tensor(value, path, copied, like)
        self._depth += 1
        if self._depth > MAX_DEPTH:
            raise ViaductError(f"cannot save '{path}': it is nested too deeply, or contains itself")
        node = self._container(value, path, copied, like) or self._other(value, path, copied)
        self._depth -= 1
        return node

    def write_buffer(self, tensor: torch.Tensor | None, path: str) -> Any:
        """With values of its own even if it is another buffer too: HDF5 lists each."""
        if tensor is None:
            return None
        return self._tensor(tensor, path, False, None, aliases=False)

    def _meet(self, value: object, path: str, copied: bool) -> None:
        if not copied:
            self._paths[id(value)] = path, value

    def _refusal(self, path: str, value: object, way_out: str = WAY_OUT) -> ViaductError:
        return ViaductError(f"cannot save '{path}', of type {type(value).__name__}. {way_out}")

    def _remade(self, value: object, path: str, findable: bool = False) -> str:
        name = class_name(type(value))
        if not self._origins.was_there(path, name) and not (findable and find_class(name)):
            raise self._refusal(path, value, "It was made after the first step, so a restarted "
                                "script would not have it. Make it before the loop.")
        return name

    def _container(self, value: Any, path: str, copied: bool, like: str | None) -> Any:
        kind = type(value)
        if kind not in SEQUENCES and kind not in MAPPINGS:
            return None
        if kind not in (tuple, frozenset, torch.Size):
            self._meet(value, path, copied)
        if kind in SEQUENCES:
            return [SEQUENCES[kind], self._sequence(value, path, copied, like),
                    getattr(value, "maxlen", None)]
        factory: Any = getattr(value, "default_factory", None)
        if factory is not None:
            known = FACTORIES.get(getattr(factory, "__name__", "")) is factory
            factory = factory.__name__ if known else self._remade(value, path)
        return [MAPPINGS[kind], self._pairs(value, path, copied, like), factory]

    def _sequence(self, values: Any, path: str, copied: bool, like: str | None) -> list[Any]:
        kinds = set(map(type, values))
        if kinds <= SCALARS and (int not in kinds or kinds == {int}
                                 and max(max(values), -min(values)) >> 64 == 0):
            return list(values)
        return [self.write(v, f"{path}/{i}", copied, like) for i, v in enumerate(values)]

    def _pairs(self, values: Any, path: str, copied: bool, like: str | None) -> list[Any]:
        flat, parameters = [], self._inventory.parameters
        for key, value in values.items():
            if type(key) is not str and not _is_key(key):
                raise self._refusal(f"{path}/{key}", key, "Use numbers, strings or tuples as keys.")
            flat += [self.write(key, path, True),
                     self.write(value, f"{path}/{key}", copied, key if key in parameters else like)]
        return flat

    def _other(self, value: Any, path: str, copied: bool) -> Any:
        kind = type(value)
        numpy: Any = sys.modules.get("numpy")
        if kind in (bytes, bytearray):
            return [kind.__name__, self._bytes(value, path)]
        if numpy and (kind is numpy.ndarray or isinstance(value, numpy.generic)):
            return self._array(numpy, value, path, copied)
        if kind in (torch.dtype, torch.device, pathlib.PosixPath):
            return [kind.__name__, DTYPE_NAMES[value] if kind is torch.dtype else str(value)]
        if kind is complex:
            return ["complex", value.real, value.imag]
        if kind is range:
            ends = value.start, value.stop, value.step
            return ["range", self._sequence(ends, path, True, None)]
        if isinstance(value, enum.Enum):
            return ["enum", self._remade(value, path, True), value.name]
        if isinstance(value, tuple) and hasattr(kind, "_fields"):
            return ["namedtuple", self._remade(value, path, True),
                    self._sequence(value, path, copied, None)]
        if isinstance(value, (torch.nn.Module, torch.optim.Optimizer)):
            if id(value) not in self._inventory.seen:
                raise self._refusal(path, value, "Name it in `state` too.")
            return ["kept", self._remade(value, path) and None]     # saved under its own name
        if copied and code_name(value) is not None:
            return ["kept", self._remade(value, path) and code_name(value)]
        self._meet(value, path, copied)
        accessors, fields = accessors_of(value), fields_of(value)
        if accessors:
            return ["object", self._remade(value, path), self.write(accessors[0](), path, True)]
        if fields is None:
            raise self._refusal(path, value)
        return ["record", self._remade(value, path, True), self._pairs(fields, path, copied, None)]

    def _bytes(self, data: bytes | bytearray, path: str) -> Any:
        if len(data) <= 64:
            return data.hex()
        return [self.add(path, torch.frombuffer(bytearray(data), dtype=torch.uint8)).key, len(data)]

    def _array(self, numpy: ModuleType, value: Any, path: str, copied: bool) -> Any:
        if value.dtype.hasobject or value.dtype.kind == "V":
            raise self._refusal(path, value, "Use an array of numbers or strings.")
        if type(value) is not numpy.ndarray:
            return ["number", numpy.asarray(value).dtype.str,
                    self._bytes(numpy.asarray(value).tobytes(), path)]
        self._meet(value, path, copied)
        order = "F" if value.flags.f_contiguous and not value.flags.c_contiguous else "C"
        return ["array", value.dtype.str, self._bytes(value.tobytes(order), path), value.shape,
                order, not copied and self._origins.is_first(path, value)]

    @functools.cached_property
    def _addresses(self) -> dict[int, str]:
        return {local(p).data_ptr(): name for name, p in self._inventory.parameters.items()}

    def _tensor(self, value: torch.Tensor, path: str, copied: bool, like: str | None,
                aliases: bool = True) -> Any:
        parameters = self._inventory.parameters
        if aliases and id(value) in self._inventory.names:
            return ["parameter", self._inventory.names[id(value)]]
        self._meet(value, path, copied)
        if value.layout == torch.sparse_coo:
            self.tensors[id(value)] = value
            return ["sparse", tuple(value.shape), value.is_coalesced(),
                    self._tensor(value._indices(), f"{path}/indices", True, None),
                    self._tensor(value._values().detach(), f"{path}/values", True, None)]
        item = self.add(path, value)
        part, options = item.tensor, TensorOptions()
        alias = self._addresses.get(part.data_ptr()) if aliases and part.numel() else None
        if alias is not None and _same_view(value, parameters[alias]):
            del self.items[item.key]
            return ["detached", alias]      # as in a state_dict() that was not copied
        if like is not None and layout_of(parameters[like]) != layout_of(value):
            like = None
        if like is None and is_distributed(value):
            layout = layout_of(value)
            like = next((name for name, p in parameters.items() if layout_of(p) == layout), None)
            options["mesh"] = value.device_mesh.mesh.tolist()
            options["shards"] = [getattr(p, "dim", None) for p in value.placements]
        if like is not None:
            options["like"] = like
        if value.device != parameters[like].device if like else not value.is_cpu:
            options["device"] = value.device.type
        if not is_distributed(value) and not part.is_contiguous():
            strides = torch.empty_like(part, device="meta").stride()
            options["order"] = sorted(range(part.dim()), key=lambda dim: -strides[dim])
        if not copied and self._origins.is_first(path, value):
            options["in_place"] = True
        return ["tensor", item.key, DTYPE_NAMES[value.dtype], item.shape, options]


def _same_view(a: torch.Tensor, b: torch.Tensor) -> bool:
    return layout_of(a) == layout_of(b) and a.dtype == b.dtype and a.stride() == b.stride()


def _is_key(key: object) -> bool:
    """Whether an equal key can be made again. A tensor is equal only to itself."""
    if isinstance(key, (tuple, frozenset)):
        return all(map(_is_key, key))
    by_identity: tuple[object, ...] = object.__hash__, torch.Tensor.__hash__
    return type(key).__hash__ not in by_identity or key is None or isinstance(key, torch.dtype)
