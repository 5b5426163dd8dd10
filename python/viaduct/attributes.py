"""Finds state that an optimizer keeps outside of optimizer.state, which local steps cannot follow.

Such state would pass from one lane to the next, and no snapshot would contain it. To reset it is no
remedy: it may be a copy of the weights.
"""
from __future__ import annotations

import collections
import numbers
from typing import Any, Dict, Set

import torch

IGNORE = "viaduct_ignore"


def _mark(value: Any, seen: Set[int]) -> Any:
    """Differs after a change of the value. It reads no memory of a GPU."""
    if isinstance(value, numbers.Number):
        return repr(value)      # a NaN equals itself
    if id(value) in seen or isinstance(value, torch.nn.Parameter):
        return None
    if isinstance(value, torch.Tensor):
        return id(value), value._version
    if isinstance(value, (dict, list, tuple, collections.deque, torch.optim.Optimizer)):
        seen.add(id(value))
        value = vars(value) if isinstance(value, torch.optim.Optimizer) else value
        return [_mark(v, seen) for v in (value.values() if isinstance(value, dict) else value)]
    return None


def marks(optimizer: Any) -> Dict[str, Any]:
    """By attribute: its numbers and tensors, also inside containers and inner optimizers."""
    known = optimizer, optimizer.state, optimizer.param_groups, *optimizer.param_groups
    seen, ignored = set(map(id, known)), getattr(optimizer, IGNORE, ())
    return {name: _mark(value, seen) for name, value in vars(optimizer).items()
            if name not in ignored}


def check(optimizer: Any, before: Dict[str, Any]) -> None:
    """Raises ValueError if step() has changed an attribute. before: the marks at its start."""
    changed = [name for name, mark in marks(optimizer).items() if mark != before.get(name)]
    if changed:
        raise ValueError(
            f"viaduct.join(every=...): {type(optimizer).__name__}.step() changes the attributes "
            f"{changed}. With local steps, the weights would then depend on restarts and on the "
            "number of ranks. Keep these values in optimizer.state. If they are only caches or "
            f"statistics, set optimizer.{IGNORE} = {[*getattr(optimizer, IGNORE, ()), *changed]}.")
