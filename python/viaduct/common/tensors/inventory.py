"""The modules, parameters, buffers and optimizers of a model and of the state that is named."""
from __future__ import annotations

import argparse
import collections
import dataclasses
import functools
import random
import sys
import types
from collections.abc import Iterable, Mapping
from typing import Any, Callable, TypeVar

import torch

from .devices import is_gpu
from .local_shards import WRAPPED, is_distributed, unwrap

T = TypeVar("T")
SCALARS = frozenset({type(None), bool, int, float, str})
MAX_DEPTH = 64


def is_stateful(value: object) -> bool:
    return (callable(getattr(value, "state_dict", None)) and not isinstance(value, type)
            and callable(getattr(value, "load_state_dict", None)))


def accessors_of(value: Any) -> tuple[Any, Any] | None:
    """The functions that get and set an object's state."""
    numpy: Any = sys.modules.get("numpy.random")
    if isinstance(value, torch.Generator):
        return value.get_state, value.set_state
    if isinstance(value, random.Random) and not isinstance(value, random.SystemRandom):
        return value.getstate, value.setstate
    if numpy and isinstance(value, numpy.RandomState):
        return functools.partial(value.get_state, legacy=False), value.set_state
    if numpy and isinstance(value, (numpy.Generator, numpy.BitGenerator)):
        bits = getattr(value, "bit_generator", value)
        return lambda: bits.state, functools.partial(setattr, bits, "state")
    if type(value).__module__ == "timm.scheduler.plateau_lr":
        # Its state_dict() lacks the count of bad epochs.
        return (lambda: {k: v for k, v in vars(value).items() if k != "optimizer"},
                vars(value).update)
    return (value.state_dict, value.load_state_dict) if is_stateful(value) else None


def undo_casts(saved: object, now: object) -> None:
    """Optimizer.load_state_dict() casts state to its parameter's type, and garbles strings."""
    if isinstance(saved, dict) and isinstance(now, dict):
        for key, value in saved.items():
            found = now.get(key)
            if isinstance(value, torch.Tensor) and isinstance(found, torch.Tensor):
                if found.dtype != value.dtype:
                    now[key] = value.to(found.device)
            elif isinstance(value, str) and isinstance(found, str):
                now[key] = value
            else:
                undo_casts(value, found)


def load_exactly(get: Callable[[], object], put: Callable[[T], object], state: T) -> None:
    """The object may hold an optimizer, whose state_dict() has each parameter's live dict."""
    put(state)
    undo_casts(state, get())


def fields_of(value: object) -> dict[str, Any] | None:
    """The attributes of an object that is only a holder of values."""
    if isinstance(value, (types.SimpleNamespace, argparse.Namespace)):
        return vars(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        names = [field.name for field in dataclasses.fields(value) if hasattr(value, field.name)]
        return {**{name: getattr(value, name) for name in names}, **getattr(value, "__dict__", {})}
    return None


@functools.cache
def _is_fsdp(kind: type) -> bool:
    return any(base.__name__ == "FSDPModule" for base in kind.__mro__)


def layout_of(tensor: torch.Tensor) -> tuple[Any, ...]:
    if is_distributed(tensor):
        return tensor.shape, tensor.device_mesh, tensor.placements
    return (tensor.shape,)


def gpus_of(tensors: Iterable[torch.Tensor]) -> list[torch.device]:
    """In the order of the tensors."""
    return list(filter(is_gpu, dict.fromkeys(tensor.device for tensor in tensors)))


class Inventory:
    """Of this moment. An object that is named twice has its first name."""

    def __init__(self, model: torch.nn.Module, named: Mapping[str, object]) -> None:
        self.modules: dict[str, torch.nn.Module] = {}       # by prefix: "", "head.", "state/ema/"
        self.parameters: dict[str, torch.Tensor] = {}
        self.buffers: dict[str, tuple[torch.nn.Module, str]] = {}
        self.optimizers: dict[str, list[torch.optim.Optimizer]] = {}    # by the key in `named`
        self.names: dict[int, str] = {}                     # of parameters, by id
        self.seen: set[int] = set()
        self._loose: list[tuple[str, torch.Tensor]] = []
        self._roots: list[tuple[str, torch.nn.Module]] = [("", model)]
        for key, value in named.items():
            self._find(value, key, f"state/{key}", 0)
        for prefix, root in self._roots:
            self._module(unwrap(root), prefix)
            self.seen.add(id(root))
        self.model_names = {name for name in self.parameters if not name.startswith("state/")}
        for name, tensor in self._loose:
            self._parameter(name, tensor)

    @functools.cached_property
    def gpus(self) -> list[torch.device]:
        return gpus_of(self.parameters.values())

    def buffer_tensors(self) -> dict[str, torch.Tensor]:
        found = {name: module._buffers[key] for name, (module, key) in self.buffers.items()}
        return {name: tensor for name, tensor in found.items() if tensor is not None}

    def _find(self, value: object, key: str, path: str, depth: int) -> None:
        if type(value) in SCALARS or id(value) in self.seen or depth > MAX_DEPTH:
            return
        children: Iterable[tuple[Any, Any]] = ()
        if isinstance(value, torch.nn.Module):
            self._roots.append((path + "/", value))
        elif isinstance(value, torch.Tensor):
            if isinstance(value, torch.nn.Parameter) or (value.requires_grad and value.is_leaf):
                self._loose.append((path, value))
        elif isinstance(value, torch.optim.Optimizer):
            self.seen.add(id(value))
            self.optimizers.setdefault(key, []).append(value)
        elif not is_stateful(value):
            if isinstance(value, dict):
                children = value.items()
            elif isinstance(value, (list, tuple, collections.deque)):
                children = () if SCALARS.issuperset(map(type, value)) else enumerate(value)
            else:
                children = (fields_of(value) or {}).items()
            self.seen.add(id(value))
        for name, child in children:
            self._find(child, key, f"{path}/{name}", depth + 1)

    def _module(self, module: Any, prefix: str) -> None:
        if id(module) in self.seen:
            return
        self.seen.add(id(module))
        if _is_fsdp(module.__class__):
            module.reshard()        # after an evaluation it shows whole copies
        self.modules[prefix] = module       # a wrapper makes way for what it wraps
        for key, parameter in module._parameters.items():
            if parameter is not None:
                self._parameter(prefix + key, parameter)
        for key in module._buffers.keys():
            self.buffers[prefix + key] = module, key
        for key, child in module._modules.items():
            if child is not None:
                self._module(child, prefix if key in WRAPPED else f"{prefix}{key}.")

    def _parameter(self, name: str, tensor: torch.Tensor) -> None:
        if id(tensor) not in self.names:
            self.names[id(tensor)], self.parameters[name] = name, tensor
