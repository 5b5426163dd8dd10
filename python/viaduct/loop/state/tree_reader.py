"""Makes a script's values again from what tree.py wrote, in place where the script has them.

A tree chooses among fixed tags. It can name only classes that hold values, which the script has
imported, and their constructors are not called.
"""
from __future__ import annotations

import argparse
import collections
import dataclasses
import enum
import math
import pathlib
import types
import zlib
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import torch

from ...common.tensors.devices import is_gpu
from ...common.tensors.generators import GPU_KEYS
from ...common.tensors.inventory import (
    MAX_DEPTH,
    SCALARS,
    Inventory,
    accessors_of,
    fields_of,
    load_exactly,
)
from ...common.tensors.local_shards import box_of, is_distributed, local, whole
from ...errors import ViaductError
from .edits import Edits, OtherScriptError
from .reader import Source
from .tensor_file import DTYPES, sizes
from .tree import (
    FACTORIES,
    MAPPINGS,
    SEQUENCES,
    Origins,
    TensorOptions,
    class_name,
    code_name,
    find_class,
)

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from typing_extensions import TypeGuard

T = TypeVar("T")
KINDS: dict[str, Any] = {tag: kind for kind, tag in {**SEQUENCES, **MAPPINGS}.items()}
WORDS: dict[str, Any] = {"int": lambda text: int(text, 16), "dtype": DTYPES.__getitem__,
                         "PosixPath": pathlib.PosixPath, "complex": complex}


class Reader:
    """Of one rank's tree. `live` is what the script has at that place now, or None."""

    def __init__(self, source: Source, rank: int, inventory: Inventory, origins: Origins,
                 edits: Edits) -> None:
        self._source, self._rank, self.edits = source, rank, edits
        self._parameters, self._origins = inventory.parameters, origins
        self._made: dict[str, Any] = {}
        self._used: dict[int, Any] = {}
        self._depth = 0
        self._gpus = inventory.gpus
        self._near: torch.Tensor | None = None
        had_gpu = any(key in GPU_KEYS for key in source.trees[rank]["generators"][1][::2])
        self._has_gpu = bool(self._gpus) or torch.cuda.is_initialized()
        self.other_hardware = had_gpu != self._has_gpu

    def read_beside(self, near: torch.Tensor | None, node: object, live: object, path: str,
                    copied: bool = False) -> Any:
        """For a value that is computed with `near`, and so has its device if nothing else tells."""
        self._near = near
        try:
            return self.read(node, live, path, copied)
        finally:
            self._near = None

    def read(self, node: object, live: object, path: str, copied: bool = False) -> Any:
        if path in self.edits.fresh:
            return live
        if type(node) in SCALARS:
            return node
        self._depth += 1
        if type(node) is not list or self._depth > 2 * MAX_DEPTH:
            raise ValueError(f"'{path}' is no value")
        tag, *rest = node
        if tag in WORDS:
            value = WORDS[tag](*rest)
        elif tag in KINDS:
            read = self._mapping if KINDS[tag] in MAPPINGS else self._sequence
            value = read(KINDS[tag], live, path, copied, *rest)
        else:
            value = getattr(self, f"_read_{tag}")(live, path, copied, *rest)
        self._depth -= 1
        if not copied:
            self._made[path] = value
        return value

    def _differs(self, path: str, saved: str, live: object) -> ViaductError:
        return OtherScriptError(f"{self._source.name} has {saved} as '{path}', and the script has "
                                f"{code_name(live) or type(live).__name__}. Name the same state as "
                                "the script that saved it, and make it before the loop.")

    def _reuses(self, live: object, kind: type[T], copied: bool) -> TypeGuard[T]:
        """Two places may begin with one list, and have different ones later."""
        if copied or type(live) is not kind or id(live) in self._used:
            return False
        self._used[id(live)] = live
        return True

    def _values(self, nodes: Sequence[object], live: object, path: str, copied: bool) -> list[Any]:
        old = list(live) if isinstance(live, (list, tuple, collections.deque)) else []
        edits = self.edits
        if any(each.rpartition("/")[0] == path for each in (*edits.fresh, *edits.gone)):
            places = [(i, f"{path}/{i}") for i in range(max(len(nodes), len(old)))]
            return [old[i] if at in edits.fresh else
                    self.read(nodes[i], old[i] if i < len(old) else None, at, copied)
                    for i, at in places
                    if at in edits.fresh or (i < len(nodes) and at not in edits.gone)]
        return [node if type(node) in SCALARS else
                self.read(node, old[i] if i < len(old) else None, f"{path}/{i}", copied)
                for i, node in enumerate(nodes)]

    def _sequence(self, kind: type, live: Any, path: str, copied: bool, nodes: Sequence[object],
                  limit: int | None) -> Any:
        if kind in (tuple, frozenset, torch.Size):
            return kind(self._values(nodes, live, path, copied))
        if self._reuses(live, kind, copied) and getattr(live, "maxlen", None) == limit:
            value: Any = live
        else:
            value = kind(maxlen=limit) if kind is collections.deque else kind()
        if not copied:
            self._made[path] = value
        values = self._values(nodes, live, path, copied)
        value.clear()
        (value.update if kind is set else value.extend)(values)
        return value

    def _pairs(self, flat: Sequence[object], old: Any, path: str, copied: bool) -> dict[Any, Any]:
        keys = [self.read(node, None, path, True) for node in flat[::2]]
        pairs = {key: self.read(flat[2 * i + 1], old.get(key), f"{path}/{key}", copied)
                 for i, key in enumerate(keys) if f"{path}/{key}" not in self.edits.gone}
        for new in (self.edits.fresh, self.edits.added):
            for key in old if new else ():
                if type(key) in SCALARS and f"{path}/{key}" in new:
                    pairs.setdefault(key, old[key])
        return pairs

    def _mapping(self, kind: type, live: Any, path: str, copied: bool, flat: Sequence[object],
                 factory: str | None) -> Any:
        value = live if self._reuses(live, kind, copied) else kind()
        if factory is not None:
            if factory not in FACTORIES and type(live) is not kind:
                raise self._differs(path, "a defaultdict", live)
            value.default_factory = FACTORIES.get(factory) or live.default_factory
        if not copied:
            self._made[path] = value
        pairs = self._pairs(flat, live if isinstance(live, dict) else {}, path, copied)
        value.clear()
        for key, item in pairs.items():
            value[key] = item
        return value

    def _class(self, name: str, live: object, path: str) -> Any:
        kind = type(live) if class_name(type(live)) == name else find_class(name)
        if kind is None:
            raise self._differs(path, name, live)
        return kind

    def _read_same(self, live: object, path: str, copied: bool, first: str) -> Any:
        return self._made.get(first, live)

    def _read_kept(self, live: object, path: str, copied: bool, name: str | None) -> Any:
        if live is None or code_name(live) != name:
            raise self._differs(path, name or "a module or an optimizer", live)
        return live

    def _read_object(self, live: object, path: str, copied: bool, name: str, node: object) -> Any:
        accessors = accessors_of(live)
        # The module may differ: it is __main__ only for a script that was run by its file's name.
        if type(live).__qualname__ != name.partition(":")[2] or not accessors:
            raise self._differs(path, name, live)
        state = self.read(node, accessors[0](), path, True)
        if self.edits.allowed and isinstance(live, torch.optim.lr_scheduler.LambdaLR):
            del state.get("lr_lambdas", [])[len(live.lr_lambdas):]      # of dropped groups
        if (isinstance(live, torch.Generator) and self.other_hardware
                and state.shape != live.get_state().shape):     # a GPU has another algorithm
            live.manual_seed(zlib.crc32(bytes(state.tolist())))
        else:
            load_exactly(*accessors, state)
        return live

    def _read_record(self, live: object, path: str, copied: bool, name: str,
                     flat: Sequence[object]) -> Any:
        kind = self._class(name, live, path)
        if issubclass(kind, types.SimpleNamespace):
            blank: Any = types.SimpleNamespace.__new__
        elif issubclass(kind, argparse.Namespace) or dataclasses.is_dataclass(kind):
            blank = object.__new__
        else:
            raise ValueError(f"{name} is no dataclass or namespace")
        constant = getattr(getattr(kind, "__dataclass_params__", None), "frozen", False)
        value = live if not constant and self._reuses(live, kind, copied) else blank(kind)
        if not copied:
            self._made[path] = value
        pairs = self._pairs(flat, fields_of(live) or {}, path, copied)
        getattr(value, "__dict__", {}).clear()
        for key, item in pairs.items():
            if isinstance(getattr(kind, key, None), types.MemberDescriptorType):    # __slots__
                object.__setattr__(value, key, item)
            else:
                vars(value)[key] = item
        return value

    def _read_namedtuple(self, live: object, path: str, copied: bool, name: str,
                         nodes: Sequence[object]) -> Any:
        kind = self._class(name, live, path)
        if len(kind._fields) != len(nodes):
            raise self._differs(path, f"{name} with {len(nodes)} fields", live)
        return tuple.__new__(kind, self._values(nodes, live, path, copied))

    def _read_enum(self, live: object, path: str, copied: bool, name: str, member: str) -> Any:
        kind = self._class(name, live, path)
        if not issubclass(kind, enum.Enum):
            raise ValueError(f"{name} is no enumeration")
        return kind[member]

    def _read_range(self, live: object, path: str, copied: bool, nodes: Sequence[object]) -> range:
        return range(*self._values(nodes, None, path, True))

    def _read_device(self, live: object, path: str, copied: bool, text: str) -> torch.device:
        if isinstance(live, torch.device) and (self.other_hardware or not self._source.mine):
            return live     # rank 0's is not this rank's
        try:
            return torch.device(text)
        except RuntimeError:
            raise ValueError(f"'{path}' is no device") from None

    def _read_bytes(self, live: object, path: str, copied: bool, node: object) -> bytes:
        return bytes(self._read_bytearray(None, path, True, node))

    def _read_bytearray(self, live: object, path: str, copied: bool, node: Any) -> bytearray:
        if type(node) is str:
            data = bytearray.fromhex(node)
        else:
            key, shape = node[0], self._shape(node[0], "uint8", node[1:])
            if self._source.elements(key) < math.prod(shape) or len(shape) != 1:
                raise ValueError(f"it lacks a part of '{key}'")
            data = bytearray(shape[0])
            self._source.read(key, shape, whole(shape), torch.frombuffer(data, dtype=torch.uint8),
                              self._rank)
        if not self._reuses(live, bytearray, copied):
            return data
        live[:] = data
        return live

    def _flat(self, dtype: str, node: object, path: str) -> Any:
        import numpy
        if type(dtype) is not str or dtype[1] not in "biufcmMSU":
            raise ValueError(f"'{path}' is no array")
        return numpy.frombuffer(self._read_bytearray(None, path, True, node), dtype)

    def _read_number(self, live: object, path: str, copied: bool, dtype: str, node: object) -> Any:
        return self._flat(dtype, node, path)[0]

    def _read_array(self, live: Any, path: str, copied: bool, dtype: str, node: object,
                    shape: Sequence[int], order: str, in_place: bool) -> Any:
        value = self._flat(dtype, node, path).reshape(sizes(shape), order=order)
        if (in_place and not copied and type(live) is type(value) and live.flags.writeable
                and self._origins.is_first(path, live)
                and (live.shape, live.dtype) == (value.shape, value.dtype)):
            live[...] = value
            return live
        self._origins.replaced(path)
        return value

    def _read_parameter(self, live: object, path: str, copied: bool, name: str) -> Any:
        if name not in self._parameters:
            raise self._differs(path, f"the parameter '{name}', which this rank lacks,", live)
        return self._parameters[name]

    def _read_detached(self, live: object, path: str, copied: bool, name: str) -> Any:
        return self._read_parameter(live, path, copied, name).detach()

    def _read_sparse(self, live: object, path: str, copied: bool, shape: Sequence[int],
                     coalesced: bool, indices: object, values: object) -> Any:
        where, what = (self.read(node, None, path, True) for node in (indices, values))
        try:
            return torch.sparse_coo_tensor(where, what, sizes(shape), check_invariants=True,
                                           is_coalesced=bool(coalesced))
        except RuntimeError as why:
            raise ValueError(f"'{path}': {why}") from None

    def _shape(self, key: str, dtype: str, shape: Sequence[int]) -> tuple[int, ...]:
        """Checked before anything of that size is allocated."""
        found = sizes(shape)
        if math.prod(found) and not self._source.has(key, dtype, found):
            raise ValueError(f"it lacks '{key}'")
        return found

    def _read_tensor(self, live: object, path: str, copied: bool, key: str, dtype: str,
                     shape: Sequence[int], options: TensorOptions) -> Any:
        shape = self._shape(key, dtype, shape)
        if (options.get("in_place") and not copied and isinstance(live, torch.Tensor)
                and self._origins.is_first(path, live)
                and live.layout == torch.strided and not live.is_inference()):
            value = live
            if (live.shape, live.dtype) != (shape, DTYPES[dtype]):
                if not self._source.mine:
                    raise ViaductError(f"{self._source.name} has '{path}' as {dtype} {shape}, and "
                                       f"the script as {live.dtype} {tuple(live.shape)}")
                live.data = self._new(live, DTYPES[dtype], shape, options, False)   # it was resized
        else:
            value = self._new(live, DTYPES[dtype], shape, options, copied)
            self._origins.replaced(path)
        self.fill(key, value)
        return value

    def fill(self, key: str, tensor: torch.Tensor) -> None:
        part = local(tensor)
        if any(step == 0 and n > 1 for step, n in zip(part.stride(), part.shape)):
            values = torch.empty(part.shape, dtype=part.dtype, device="cpu")       # it is expanded
            self._source.read(key, tuple(tensor.shape), box_of(tensor), values, self._rank)
            once = tuple(slice(None if step else 1) for step in part.stride())
            part[once].copy_(values[once])
        else:
            self._source.read(key, tuple(tensor.shape), box_of(tensor), part, self._rank)

    def _new(self, live: object, dtype: torch.dtype, shape: tuple[int, ...], options: TensorOptions,
             copied: bool) -> Any:
        like = self._parameters.get(options.get("like", ""))
        if is_distributed(live) and live.shape == shape and (copied or "mesh" in options):
            like = live
        like = like if like is not None and like.shape == shape else None
        if like is not None and is_distributed(like):
            return torch.empty_like(like.detach(), dtype=dtype)
        if like is None and "mesh" in options:
            meshes = [p.device_mesh for p in self._parameters.values() if is_distributed(p)]
            if meshes:
                return _distributed(meshes, dtype, shape, options)
        order = sizes(options.get("order", range(len(shape))))
        if sorted(order) != list(range(len(shape))):
            raise ValueError("a tensor's dimensions are out of order")
        device = self._device(options.get("device"), live, like)
        return torch.empty_permuted(shape, order, dtype=dtype, device=device)

    def _device(self, kind: str | None, live: object, like: torch.Tensor | None) -> torch.device:
        """kind: of the device that it was saved from. None: that of `like`, or else the CPU."""
        cpu = torch.device("cpu")
        hints = [each.device for each in (live, like, self._near) if isinstance(each, torch.Tensor)
                 and not each.is_meta and (each.numel() or not each.is_cpu)]    # no placeholder
        if self.other_hardware and self._has_gpu:   # all was on the CPU, wherever it belongs here
            return hints[0] if hints else cpu
        if kind in (None, "cpu"):
            return like.device if like is not None and kind is None else cpu
        for gpu in filter(is_gpu, [*hints, *self._gpus]):
            return gpu
        if kind == "cuda" and (self._has_gpu or self._source.mine) and torch.cuda.is_available():
            return torch.device("cuda", torch.cuda.current_device())    # the model is offloaded
        return cpu


def _distributed(meshes: list[DeviceMesh], dtype: torch.dtype, shape: tuple[int, ...],
                 options: TensorOptions) -> Any:
    """A DTensor with no parameter's layout, such as a factor of Adafactor."""
    from torch.distributed import _tensor as dtensor
    shards = options["shards"]
    fitting = [mesh for mesh in meshes if mesh.ndim == len(shards)]
    mesh = next((m for m in fitting if m.mesh.tolist() == options["mesh"]), (fitting or meshes)[0])
    placements = [dtensor.Replicate() if dim is None else dtensor.Shard(dim)
                  for dim in (shards if fitting else [None] * mesh.ndim)]
    return dtensor.empty(shape, dtype=dtype, device_mesh=mesh, placements=placements)
