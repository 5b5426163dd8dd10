"""The model's tensors and where they lie in the run's flat fp32 arena.

The servers hold every parameter and buffer that state_dict() has, under its name there. Weights are
fp32 whatever the model computes in. A tensor of integers is held as its bytes, one in each element.
"""
from __future__ import annotations

import ctypes
from typing import Any, Dict, Iterable, List, NamedTuple, Optional, Tuple

import torch

from . import parallel

STATE, DELTA, FROZEN, ROUNDED = 1, 2, 4, 8  # enum viaduct_flag
TYPES = {torch.float32: 0, torch.float16: 1, torch.bfloat16: 2, torch.float64: 3, torch.int64: 4,
         torch.int32: 5, torch.int16: 6, torch.int8: 7, torch.uint8: 8, torch.bool: 9}
WRAPPERS = ("DistributedDataParallel", "DataParallel")

Home = Tuple[Dict[str, Any], str]


class Held(NamedTuple):
    """One name of the arena. `tensor` is the script's own; None: the binding's."""

    name: str
    dims: Tuple[int, ...]
    flags: int
    tensor: Optional[torch.Tensor] = None
    type: int = 0
    group: int = 0
    alias: int = 0      # 0, or 1 + index of the name that has the same elements
    place: Optional[parallel.Place] = None      # None: this rank has the whole tensor
    home: Optional[Home] = None     # of a buffer: where its module looks for it

    @property
    def region(self) -> parallel.Region:
        """What this rank has of `dims`."""
        cut = self.place.region if self.place else ()
        return cut + tuple((0, n) for n in self.dims[len(cut):])

    @property
    def shape(self) -> Tuple[int, ...]:
        """Of this rank's part."""
        return tuple(count for _, count in self.region)

    @property
    def gives(self) -> bool:
        """False: another rank of the model has the same part and contributes it."""
        return self.place.gives if self.place else parallel.first_of_model()


def unwrap(model: torch.nn.Module) -> torch.nn.Module:
    """The model below torch.compile and data parallel wrappers, whose names are the plain ones."""
    while True:
        if type(model).__name__ in WRAPPERS and hasattr(model, "module"):
            model = model.module
        elif isinstance(getattr(model, "_orig_mod", None), torch.nn.Module):
            model = model._orig_mod
        else:
            return model


def _named(model: torch.nn.Module) -> List[Tuple[str, torch.Tensor, Optional[Home]]]:
    """Every parameter and persistent buffer under each of its names, parameters first."""
    params = [(name, p, None) for name, p in model.named_parameters(remove_duplicate=False)]
    buffers = [(f"{prefix}{'.' if prefix else ''}{name}", b, (module._buffers, name))
               for prefix, module in model.named_modules(remove_duplicate=False)
               for name, b in module._buffers.items()
               if b is not None and name not in module._non_persistent_buffers_set]
    # a compiled part of the model has this in its names
    return [(name.replace("_orig_mod.", ""), t, home) for name, t, home in params + buffers]


def _check(name: str, tensor: torch.Tensor) -> None:
    if isinstance(tensor, torch.nn.parameter.UninitializedTensorMixin):
        raise ValueError(f"viaduct.join: '{name}' has no shape yet (a lazy module). Run one batch "
                         "through the model before viaduct.join.")
    if tensor.dtype not in TYPES:
        raise TypeError(f"viaduct.join: '{name}' is {tensor.dtype}; a run holds fp32, fp16, bf16, "
                        "fp64, integers and bool.")
    if tensor.is_meta:
        raise ValueError(f"viaduct.join: '{name}' is on the meta device and has no values. Call "
                         "model.to_empty(device=...) and initialize it before viaduct.join.")


def tensors_of(model: torch.nn.Module, groups: List[Dict[str, Any]],
               ignored: Iterable[torch.Tensor] = ()) -> List[Held]:
    """What the run holds of the model; groups: the optimizer's; ignored: what it does not hold."""
    without = {id(t) for t in ignored}
    group_of = {id(p): i for i, g in enumerate(groups) for p in g["params"]}
    held: List[Held] = []
    first: Dict[int, int] = {}
    memory: Dict[int, str] = {}
    for name, tensor, home in _named(model):
        if id(tensor) in without:
            continue
        _check(name, tensor)
        if not tensor.numel():
            continue
        if home and any(n > 1 and not s for n, s in zip(tensor.shape, tensor.stride())):
            tensor = home[0][home[1]] = tensor.contiguous()     # expand() made it: not writable
        if id(tensor) in first:
            i = first[id(tensor)]
            held.append(held[i]._replace(name=name, alias=i + 1))
            continue
        at = 0 if home else parallel.local(tensor).data_ptr()  # 0: no part of it on this rank
        if at and memory.setdefault(at, name) != name:
            raise ValueError(f"viaduct.join: '{name}' and '{memory[at]}' share memory, "
                             "but are two objects. Tie weights by the parameter: "
                             "head.weight = embedding.weight, without .data.")
        first[id(tensor)] = len(held)
        flags, dims = 0, tuple(tensor.shape)
        if not tensor.is_floating_point():
            flags, dims = STATE | DELTA, dims + (tensor.element_size(),)
        elif not isinstance(tensor, torch.nn.Parameter):
            flags = STATE | DELTA
        elif not tensor.requires_grad or id(tensor) not in group_of:
            flags = FROZEN
        held.append(Held(name, dims, flags, tensor, TYPES[tensor.dtype],
                         0 if flags else group_of[id(tensor)], place=parallel.place_of(tensor),
                         home=home))
        parallel.check(name, tensor, trained=not flags)
    for i, g in enumerate(groups):
        for p in g["params"]:
            if id(p) not in first and id(p) not in without and p.numel():
                raise ValueError(
                    f"viaduct.join: group {i} of the optimizer has a parameter of shape "
                    f"{tuple(p.shape)} that the model does not have. Join with a module that has "
                    "all: viaduct.join(torch.nn.ModuleList([model, other]), optimizer, ...).")
    return held


def with_averages(held: List[Held], ema: torch.nn.Module) -> List[Held]:
    """What the run holds with a module whose tensors the script changes itself at every step, such
    as an AveragedModel: they follow as buffers do. Exports leave them out."""
    found = [h for h in tensors_of(ema, []) if not h.alias]
    theirs, own = {id(h.tensor) for h in found}, {id(h.tensor) for h in held}
    return [h._replace(flags=STATE | DELTA) if h.flags == FROZEN and id(h.tensor) in theirs else h
            for h in held] + [h._replace(name=f"viaduct.ema.{h.name}", flags=STATE | DELTA)
                              for h in found if id(h.tensor) not in own]


def floats(address: int, count: int) -> torch.Tensor:
    """Memory of the library as a tensor: fp32, shape (count,)."""
    return torch.frombuffer((ctypes.c_float * count).from_address(address), dtype=torch.float32)


def to_bytes(tensor: torch.Tensor, device: Any = "cpu") -> torch.Tensor:
    """Integers as their bytes: fp32 values 0 to 255, shape (..., bytes of an element)."""
    flat = tensor.detach().to(device).reshape(-1).contiguous().view(torch.uint8)
    return flat.view(*tensor.shape, tensor.element_size()).float()


def from_bytes(kept: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """The reverse; kept: shape (..., bytes of an element), shape of the result: (...)."""
    return kept.round().to(torch.uint8).reshape(-1).view(dtype).view(kept.shape[:-1])


class Arena:
    """Views of the flat arena, one for each name that has elements of its own."""

    def __init__(self, held: List[Held], offsets: List[int], elements: int,
                 fsdp_modules: Iterable[Any] = ()) -> None:
        self.held = held
        self.fsdp_modules = list(fsdp_modules)
        self.elements = elements
        self.gives = [h.gives for h in held]
        self._places = [(i, offsets[i], h.dims) for i, h in enumerate(held) if not h.alias]
        self._views: Dict[int, Dict[int, torch.Tensor]] = {}

    def views(self, address: int) -> Dict[int, torch.Tensor]:
        """By index of the name: fp32, of the shape that the tensor has on this rank. Kept: the
        addresses come again."""
        if address not in self._views:
            if len(self._views) > 256:      # the ranks' memory was laid anew many times
                self._views.clear()
            whole = self.slices(floats(address, self.elements))
            self._views[address] = {i: parallel.cut(view, self.held[i].place)
                                    for i, view in whole.items()}
        return self._views[address]

    def slices(self, flat: torch.Tensor) -> Dict[int, torch.Tensor]:
        found = {}
        for i, at, dims in self._places:
            count = 1
            for d in dims:
                count *= d
            found[i] = flat[at:at + count].view(dims)
        return found
