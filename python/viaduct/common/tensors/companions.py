"""The tensors that a script keeps beside its trained weights, by names that all sites share."""
from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Mapping
from typing import Any, NamedTuple

import torch
from torch.optim.lr_scheduler import LRScheduler

from .inventory import SCALARS, Inventory, fields_of, is_stateful, load_exactly
from .local_shards import local

DEPTH = 10
# No copies of weights. Leaving them out makes the usual optimizers cost nothing.
MOMENTS = frozenset({"step", "exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer"})
BUFFERS = "buffers/"


class Companion(NamedTuple):
    tensor: torch.Tensor
    group: str              # its container, or its key in the state of each parameter
    optimizer: str = ""     # that holds it
    owner: str = ""         # the parameter under which it is filed


def is_plain(tensor: torch.Tensor) -> bool:
    """Whether this rank has elements of it. Some can be written only in inference mode."""
    part = local(tensor)
    return (type(part) in (torch.Tensor, torch.nn.Parameter) and part.layout == torch.strided
            and not (part.is_meta or part.is_quantized or part.is_nested) and part.numel() > 0
            and all(stride or size == 1 for stride, size in zip(part.stride(), part.shape)))


def _place(tensor: torch.Tensor) -> tuple[int, torch.Size]:
    return local(tensor).data_ptr(), tensor.shape


def _as_tensor(value: Any) -> Any:
    """A NumPy array of floats as a tensor with the same memory; all else as it is."""
    is_array = (type(value).__module__, type(value).__name__) == ("numpy", "ndarray")
    fits = is_array and value.flags.carray and value.dtype in ("float32", "float64")
    return torch.from_numpy(value) if fits else value


def _is_optimizer(value: object) -> bool:
    return isinstance(value, torch.optim.Optimizer) or all(
        callable(getattr(type(value), name, None)) for name in ("step", "zero_grad", "state_dict"))


def _root(name: str) -> str:
    return name.rpartition("/")[0]


class Companions:
    """Of this moment. Call keep() after writing to some."""

    @torch.inference_mode(False)    # a round may end inside an evaluation
    def __init__(self, model: torch.nn.Module, named: Mapping[str, object],
                 trained: Collection[str]) -> None:
        self.inventory = inventory = Inventory(model, named)
        self.found = {name: Companion(each, _root(name))
                      for name, each in inventory.parameters.items()
                      if name not in trained and is_plain(each)}
        self.found.update({BUFFERS + name: Companion(each, BUFFERS + _root(name))
                           for name, each in inventory.buffer_tensors().items() if is_plain(each)})
        self._places = {_place(each) for each in (
            *inventory.parameters.values(), *inventory.buffer_tensors().values()) if is_plain(each)}
        self.wrappers: dict[str, str] = {}      # by parameter: the optimizer around its optimizer
        self._seen: dict[int, object] = {}
        self._states: dict[str, tuple[Any, object]] = {}    # objects, and what state_dict() gave
        # Optimizers first, because other objects may show their tensors too.
        for key, value in sorted(named.items(), key=lambda one: one[0] not in inventory.optimizers):
            self._visit(value, f"state/{key}", ("state", "", ""), DEPTH)

    def tensors(self, names: Iterable[str]) -> dict[str, torch.Tensor]:
        return {name: self.found[name].tensor for name in names if name in self.found}

    @torch.inference_mode(False)
    @torch.no_grad()
    def keep(self, names: Iterable[str]) -> None:
        """A state_dict() may have given copies, which the object must take back."""
        written = self.tensors(names)
        for path, (holder, state) in reversed(self._states.items()):
            places = {_place(each) for name, each in written.items()
                      if f"{name}/".startswith(f"{path}/")}
            if places and not places <= set(map(_place, _leaves(holder.state_dict(), DEPTH))):
                load_exactly(holder.state_dict, holder.load_state_dict, state)

    def _add(self, path: str, new: Companion) -> None:
        name = self.inventory.names.get(id(new.tensor))
        if name in self.found and new.optimizer:
            self.found[name] = self.found[name]._replace(optimizer=new.optimizer)
        elif name is None and is_plain(new.tensor) and _place(new.tensor) not in self._places:
            self._places.add(_place(new.tensor))
            self.found[path] = new

    def _visit(self, value: Any, path: str, within: tuple[str, str, str], depth: int) -> None:
        """within: the fields of a Companion."""
        if isinstance(value := _as_tensor(value), torch.Tensor):
            self._add(path, Companion(value, *within))
            return
        (group, optimizer, owner), names = within, self.inventory.names
        if optimizer and isinstance(value, torch.optim.Optimizer):
            self.wrappers.update({names[id(each)]: optimizer for some in value.param_groups
                                  for each in some["params"] if id(each) in names})
        if (type(value) in SCALARS or not depth or id(value) in self._seen
                or isinstance(value, (torch.nn.Module, LRScheduler))):
            return
        self._seen[id(value)] = value
        if _is_optimizer(value):
            optimizer, value = optimizer or path, getattr(value, "__dict__", {})
        elif is_stateful(value):
            # A loader's state_dict() may begin a pass.
            if not optimizer and not hasattr(type(value), "__iter__"):
                self._states[path] = value, value.state_dict()
                self._visit(self._states[path][1], path, within, depth - 1)
            return
        elif isinstance(value, dict) and {"state", "param_groups"} <= value.keys():
            optimizer = optimizer or path
        for key, child in _children(value):
            if isinstance(key, torch.Tensor):
                key = names.get(id(key))
            if not isinstance(key, (str, int)) or (optimizer and key in MOMENTS):
                continue
            is_owner = key in self.inventory.parameters
            inner = group if is_owner or isinstance(key, int) else f"{group}/{key}"
            self._visit(child, f"{path}/{key}", (inner if optimizer else path, optimizer,
                                                 str(key) if is_owner else owner), depth - 1)


def _children(value: object) -> Iterable[tuple[object, object]]:
    if isinstance(value, dict):
        return value.items()
    if isinstance(value, (list, tuple, deque)):
        return () if SCALARS.issuperset(map(type, value)) else enumerate(value)
    return (fields_of(value) or {}).items()


def _leaves(value: object, depth: int) -> list[torch.Tensor]:
    if isinstance(value := _as_tensor(value), torch.Tensor):
        return [value] if is_plain(value) else []
    return [leaf for _, child in _children(value) if depth for leaf in _leaves(child, depth - 1)]
