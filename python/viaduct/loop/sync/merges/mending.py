"""Takes a faulty round of local steps out of a rank's state. Nothing here is collective.

No copy of the optimizer from before the round exists, so its moments begin again. State whose
meaning is not known is never guessed: such a site is beyond mending.

A seal cannot restore the optimizer, because a run.mean() inside the round commits a seal that has
the fault already. To take another site's optimizer would stop all sites while twice the model
crosses.
"""
from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping
from numbers import Real
from typing import Any

import torch

from ....common.local_steps.outer import Outer
from ....common.tensors.companions import BUFFERS, MOMENTS, Companions
from ....common.tensors.local_shards import local
from ..exchange.group import Tensors

DEPTH = 5
FIRST_SCALE = 65536.0       # of a GradScaler
MOST_GROWTH = 1.5           # of a moving average, to its weight


def _within(value: Any, path: str, depth: int = DEPTH) -> Iterator[tuple[str, Any]]:
    """Through containers, and through the wrappers of optimizers."""
    yield path, value
    if hasattr(type(value), "zero_grad") and not isinstance(value, torch.nn.Module):
        value = {key: each for key, each in getattr(value, "__dict__", {}).items()
                 if key not in ("state", "param_groups")}
    if depth and isinstance(value, (dict, list, tuple)):
        for key, each in value.items() if isinstance(value, dict) else enumerate(value):
            if isinstance(key, (str, int)) and not isinstance(each, (int, float, torch.Tensor)):
                yield from _within(each, f"{path}/{key}", depth - 1)


def optimizers_in(named: Mapping[str, object]) -> dict[str, torch.optim.Optimizer]:
    """By their paths. Of those that share one state, the innermost."""
    found = {id(each.state): (path, each) for path, each in _within(dict(named), "state")
             if isinstance(each, torch.optim.Optimizer) and hasattr(each, "state")
             and hasattr(each, "param_groups")}
    return dict(found.values())


def rate_of(named: Mapping[str, object]) -> float:
    """The sum over all groups."""
    rates = [group.get("lr") for each in optimizers_in(named).values()
             for group in each.param_groups]
    return sum(float(each) for each in rates if isinstance(each, Real)
               or (isinstance(each, torch.Tensor) and each.numel() == 1))


def clear_gradients(parameters: Tensors, named: Mapping[str, object]) -> None:
    """A GradScaler has halved its scale in each bad step, and would need 2,000 to double it."""
    for each in parameters.values():
        if each.grad is not None:
            local(each.grad).zero_()
    for _, value in _within(dict(named), "state"):
        scaler = getattr(value, "__dict__", {}).get("scaler", value)    # of Lightning's plugin
        if hasattr(type(scaler), "get_scale") and (state := scaler.state_dict()):
            scaler.load_state_dict({**state, "scale": max(state["scale"], FIRST_SCALE)})


def _norm(tensor: torch.Tensor) -> float:
    return float(local(tensor).float().norm())


def _restart(optimizer: torch.optim.Optimizer, copies: Collection[int]) -> bool:
    """Returns whether it knew how."""
    is_torchs = type(optimizer).__module__.startswith("torch.optim.")
    for weight, slot in list(optimizer.state.items()):
        if not isinstance(slot, dict):
            return False
        keys = {key for key, each in slot.items() if id(each) not in copies and each is not None}
        # Without its own count of steps, a second moment of zero would give huge steps.
        if keys <= MOMENTS | {"sum"} and ("step" in keys or "exp_avg_sq" not in keys):
            for key in keys:
                if isinstance(slot[key], torch.Tensor):     # a captured graph reads this very one
                    local(slot[key]).zero_()
                else:
                    slot[key] = 0
        elif is_torchs:
            del optimizer.state[weight]
        else:
            return False
    return True


def _weight_of(name: str, companions: Companions, weights: Tensors) -> str | None:
    """That a moving average follows: by its name, or by its place in a list like the model."""
    own = companions.found[name]
    named = [each for each, weight in weights.items()
             if name.endswith((f"/{each}", f".{each}")) and weight.shape == own.tensor.shape]
    if named or not name.rpartition("/")[2].isdigit():
        return max(named, key=len, default=None)
    group = {key: each.tensor.shape for key, each in companions.found.items()
             if each.group == own.group}
    is_mirror = list(group.values()) == [each.shape for each in weights.values()]
    return dict(zip(group, weights))[name] if is_mirror else None


def mend(model: torch.nn.Module, named: Mapping[str, object], outer: Outer, *,
         copies: Mapping[str, str], shares_buffers: bool, is_replay: bool = False) -> str:
    """After the weights have got the common values. Returns what stays spoiled, or nothing.

    copies: with their weights, as of the newest sound round.
    is_replay: only the recorded run had the fault, which has spoiled its averages.
    """
    before = Companions(model, named, outer.common)
    parameters = before.inventory.parameters
    masters = {id(each) for each in before.tensors(copies).values()}
    with torch.inference_mode():
        clear_gradients(parameters, named)
        for path, optimizer in optimizers_in(named).items():
            if not _restart(optimizer, masters):
                return path
    return mend_companions(model, named, outer, copies=copies, shares_buffers=shares_buffers,
                           is_replay=is_replay)


def mend_companions(model: torch.nn.Module, named: Mapping[str, object], outer: Outer, *,
                    copies: Mapping[str, str], shares_buffers: bool, is_replay: bool) -> str:
    """The part of mend() that leaves the moments alone."""
    trained, twins = outer.common, outer.twins
    companions, written = Companions(model, named, trained), {}
    parameters = companions.inventory.parameters
    weights = {name: each for name, each in parameters.items() if name in trained}
    shapes = {each.shape for each in weights.values()}
    for name, each in companions.found.items():
        if name in copies and (each.optimizer or     # else it may be a snapshot
                               each.tensor.element_size() > weights[copies[name]].element_size()):
            written[name] = copies[name]
        elif not each.tensor.is_floating_point() or (name.startswith(BUFFERS) and shares_buffers):
            continue
        elif name.startswith(BUFFERS):      # a mask may be infinite, but no statistic
            if "running_" in name or math.isnan(_norm(each.tensor)):
                return name
        elif each.optimizer:
            if name in twins or not math.isfinite(_norm(each.tensor)):
                return name
        elif name in twins or name in parameters or each.tensor.shape in shapes:
            weight = copies.get(name) or _weight_of(name, companions, weights)
            norm = math.nan if is_replay and name in twins else _norm(each.tensor)
            if weight and (not math.isfinite(norm) or (
                    name in twins and norm > MOST_GROWTH * _norm(weights[weight]))):
                written[name] = weight
            elif not weight and (name in twins or (name in parameters and not math.isfinite(norm))):
                return name
    with torch.inference_mode():
        for name, weight in written.items():
            local(companions.found[name].tensor).copy_(local(parameters[weight]))
    companions.keep(written)
    outer.trail.accept(companions.found, written)
    return ""
