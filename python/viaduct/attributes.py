"""Finds state that an optimizer keeps outside of optimizer.state, which local steps cannot follow.

Such state would pass from one lane to the next, and no snapshot would contain it. To reset it is no
remedy: it may be a copy of the weights.
"""
from __future__ import annotations

import collections
import numbers
from typing import Any, Dict, List, Set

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


def _ignored(layers: List[Any]) -> List[str]:
    """A script may see only the outermost wrapper, so each layer's names count for all."""
    return list(dict.fromkeys(name for layer in layers for name in getattr(layer, IGNORE, ())))


def marks(layer: Any, layers: List[Any]) -> Dict[str, Any]:
    """By attribute: its numbers and tensors, also inside containers and inner optimizers.

    layers: the wrappers, and last the optimizer. Local steps follow only that one's state.
    """
    optimizer, ignored = layers[-1], _ignored(layers)
    known = *layers, optimizer.state, optimizer.param_groups, *optimizer.param_groups
    seen = set(map(id, known))
    if hasattr(layer.step, "_with_counter"):    # a scheduler of an older PyTorch counts there
        ignored.append("_step_count")
    return {name: _mark(value, seen) for name, value in getattr(layer, "__dict__", {}).items()
            if name not in ignored}


def check(layer: Any, layers: List[Any], before: Dict[str, Any]) -> None:
    """Raises ValueError if an attribute has changed since the marks `before`."""
    changed = [name for name, mark in marks(layer, layers).items() if mark != before.get(name)]
    if changed:
        name = type(layer).__name__
        if layer is layers[-1]:
            what, state = f"{name}.step() changes the attributes {changed}", "optimizer.state"
        else:       # a wrapper has no hooks, so the script may have made the change
            what = f"the attributes {changed} of {name} changed between two steps"
            state = "the inner optimizer's state"
        raise ValueError(
            f"viaduct.join(every=...): {what}. With local steps, the weights could then depend on "
            f"restarts and on the number of ranks. Keep these values in {state}. If they are only "
            "caches or statistics, or the script computes them from run.step before each step, "
            f"set optimizer.{IGNORE} = {[*_ignored(layers), *changed]}.")
