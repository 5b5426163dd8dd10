"""A run with local steps resumes with synchronous ones, which need equal state at all sites."""
from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from ...common.local_steps.outer import Outer, OuterState
from ...common.settings import LocalSteps
from ...common.tensors.inventory import layout_of
from ..state.capture import State
from ..sync.communicator import Communicator
from ..sync.exchange.group import Group
from ..sync.gradients.grad_hooks import flat
from ..sync.merges.companion_merge import Followers


def _moments(state: State) -> dict[str, dict[str, torch.Tensor]]:
    """By their kind, and the names of the parameters."""
    parameters = state.parameters()
    columns: dict[str, dict[str, torch.Tensor]] = {}
    for optimizer in state.optimizers():
        for name, p in parameters.items():
            for key, value in getattr(optimizer, "state", {}).get(p, {}).items():
                if (isinstance(value, torch.Tensor) and value.is_floating_point() and key != "step"
                        and (layout_of(value), value.device) == (layout_of(p), p.device)):
                    columns.setdefault(f"{type(optimizer).__name__}/{key}", {})[name] = value
    return columns


def _counters(state: State) -> dict[str, torch.Tensor]:
    parameters = state.parameters()
    return {f"{type(optimizer).__name__}/{name}": step
            for optimizer in state.optimizers() for name, p in parameters.items()
            if isinstance(step := getattr(optimizer, "state", {}).get(p, {}).get("step"),
                          torch.Tensor) and step.dim() == 0}


@torch.no_grad()
def reunite(state: State, named: Mapping[str, object], saved: OuterState, borrows: bool, *,
            group: Group, comm: Communicator, followers: Followers) -> None:
    """Collective. The run may have stopped inside a round. borrows: of other readers."""
    parameters = state.parameters()
    outer = Outer(LocalSteps(1, 0, 1.0, 0.0), parameters)
    outer.load_state_dict(saved)
    if borrows:
        with followers.moving(followers.copies(outer.common)):
            outer.drop_steps()
    if len(group.members) == 1:
        return
    if outer.steps:
        # A site may have begun to train a parameter that the others have not touched.
        own = sorted({name for each in group.site.share(lambda: [*outer.common]) for name in each})
        trained = {name for each in _gather(own, group, comm) for name in each}
        with followers.moving(followers.look(outer).copies):
            _average({name: p for name, p in parameters.items() if name in trained}, group, comm)
    _unite_optimizers(state, named, group, comm)
    look = followers.look(outer, last=True)
    followers.follow(outer, comm.exchange("compare", fields={"value": look.value}), last=True)


def _average(tensors: dict[str, torch.Tensor], group: Group, comm: Communicator) -> None:
    result = comm.exchange("copy", values=tensors)      # without a codec
    group.mean(result, tensors, len(result.sites))


def _gather(value: object, group: Group, comm: Communicator) -> list[Any]:
    """That of each site's rank 0."""
    result = comm.exchange("gather", fields={"value": None if group.site.rank else [value]})
    return [fields["value"][0] for fields in result.readers.values() if fields.get("value")]


def _unite_optimizers(state: State, named: Mapping[str, object], group: Group,
                      comm: Communicator) -> None:
    """Takes the mean of the moments that all sites have, and the first site's counters."""
    columns, site = _moments(state), group.site
    scalers = [each for value in flat(named.values()) for each in [getattr(value, "scaler", value)]
               if isinstance(each, torch.amp.GradScaler) and each.is_enabled()]
    listed = site.share(lambda: [[key, name] for key, column in columns.items() for name in column])
    counters = _counters(state)     # a site that has followed the others lacks some steps
    steps = site.share(lambda: {key: each.item() for key, each in counters.items()})
    own = [sorted({(key, name) for each in listed for key, name in each}),
           [each.state_dict() for each in scalers],
           {key: step for each in steps for key, step in each.items()}]
    told = _gather(own, group, comm)
    for scaler, saved in zip(scalers, told[0][1]):
        scaler.load_state_dict(saved)
    for key in counters.keys() & told[0][2].keys():
        counters[key].fill_(told[0][2][key])
    common = set.intersection(*({(key, name) for key, name in pairs} for pairs, *_ in told))
    for key in sorted({key for key, _ in common}):
        held = {name: each for name, each in columns.get(key, {}).items() if (key, name) in common}
        _average(held, group, comm)
