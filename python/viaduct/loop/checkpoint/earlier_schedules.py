"""Restores the optimizer's settings, the schedulers and the GradScaler of the earlier interface.

They are stored as four bytes of length and a zlib stream. That holds a pickle of (inner, the
scaler's state), and `inner` is a pickle of (the groups' settings, the schedulers' states). A pickle
may call any function, so these may name only plain types and those of the script's own schedulers.
"""
from __future__ import annotations

import io
import pickle
import zlib
from collections.abc import Iterable
from typing import Any

import torch

from ..state.optimizer_state import KERNELS, MEMBERS
from ..sync.gradients.grad_hooks import flat

LENGTH_BYTES = 4
UNPACKED_BYTES_MAX = 64 << 20
TENSOR = ("viaduct.follow", "_tensor")      # the stored name of _tensor()
PLAIN = {("builtins", "set"), ("builtins", "frozenset"), ("builtins", "complex"),
         ("collections", "Counter"), ("collections", "OrderedDict"), ("collections", "deque"),
         ("torch", "device"), ("torch", "Size"), ("numpy", "dtype"), ("numpy", "ndarray"),
         *((core, name) for core in ("numpy.core.multiarray", "numpy._core.multiarray")
           for name in ("scalar", "_reconstruct"))}


def _tensor(values: Any, dtype: str) -> torch.Tensor:
    return torch.tensor(values, dtype=getattr(torch, dtype), device="cpu")


class _Writer(pickle.Pickler):
    """Pickles as the earlier interface did, and notes the classes and functions that it names."""

    def __init__(self, value: object) -> None:
        out = io.BytesIO()
        super().__init__(out, protocol=4)
        self.fast = True
        self.named: set[tuple[str, str]] = set()
        self.dump(value)
        self.data = out.getvalue()

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return _tensor, (value.tolist(), str(value.dtype).removeprefix("torch."))
        if callable(value) and hasattr(value, "__qualname__"):
            self.named.add((getattr(value, "__module__", ""), value.__qualname__))
        return NotImplemented


class _Reader(pickle.Unpickler):
    def __init__(self, data: bytes, allowed: set[tuple[str, str]]) -> None:
        super().__init__(io.BytesIO(data))
        self._allowed = allowed

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == TENSOR:
            return _tensor
        if (module, name) not in self._allowed:
            raise ValueError(f"--from: the checkpoint's schedule contains a {module}.{name}, and "
                             "the script's has none. Use the same schedulers.")
        return super().find_class(module, name)


def _schedulers_in(values: Iterable[Any]) -> list[Any]:
    """Returns those that no other one steps, in the stored order."""
    unwrapped = (getattr(each, "scheduler", each) for each in values)       # of Accelerate
    found = {id(each): each for each in unwrapped
             if all(hasattr(each, key) for key in ("optimizer", "step", "load_state_dict"))
             and not hasattr(each, "param_groups") and not isinstance(each, torch.nn.Module)}
    inner = {id(part) for each in found.values() for part in getattr(each, "_schedulers", ())}
    return sorted((each for key, each in found.items() if key not in inner),
                  key=lambda each: (type(each).__name__, _Writer(each.state_dict()).data))


def _scale_after(state: dict[str, Any], skipped: bool) -> dict[str, Any]:
    """Does GradScaler.update() for the last step, which the stored state lacks."""
    if skipped:
        return dict(state, scale=state["scale"] * state["backoff_factor"], _growth_tracker=0)
    if state["_growth_tracker"] + 1 < state["growth_interval"]:
        return dict(state, _growth_tracker=state["_growth_tracker"] + 1)
    larger = state["scale"] * state["growth_factor"]
    return dict(state, scale=larger if larger < 3e38 else state["scale"], _growth_tracker=0)


def restore(stored: bytes, optimizer: torch.optim.Optimizer, state: Iterable[object],
            skipped: bool) -> None:
    """state: the values of the script's `state`. skipped: the last step changed no weight."""
    size_bytes = int.from_bytes(stored[:LENGTH_BYTES], "little")
    if not size_bytes:
        return
    values = list(flat(state))
    schedulers = _schedulers_in(values)
    settings = [{key: value for key, value in group.items() if key not in MEMBERS}
                for group in optimizer.param_groups]
    allowed = PLAIN | _Writer((settings, [each.state_dict() for each in schedulers])).named
    data = zlib.decompressobj().decompress(stored[LENGTH_BYTES:][:size_bytes], UNPACKED_BYTES_MAX)
    inner, scale = _Reader(data, allowed).load()
    groups, states = _Reader(inner, allowed).load()
    for what, saved, own in (("parameter groups", groups, settings),
                             ("schedulers", states, schedulers)):
        if len(saved) != len(own):
            raise ValueError(f"--from: the number of {what} is {len(saved)} in the checkpoint, and "
                             f"{len(own)} in the script's state=. Use the same as before.")
    for group, saved in zip(optimizer.param_groups, groups):
        for key in saved.keys() - {*KERNELS, *MEMBERS}:
            if isinstance(group.get(key), torch.Tensor):
                group[key].fill_(saved[key])
            else:
                group[key] = saved[key]
    for scheduler, saved in zip(schedulers, states):
        scheduler.load_state_dict(saved)
    vars(optimizer)["_opt_called"] = True       # or a scheduler warns that it steps first
    for scaler in values if scale else ():
        if isinstance(scaler, torch.amp.GradScaler):
            scaler.load_state_dict(_scale_after(scale, skipped))
