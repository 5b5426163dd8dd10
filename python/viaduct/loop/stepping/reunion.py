"""A run with local steps resumes with synchronous ones, which need equal state at all sites."""
from __future__ import annotations

from collections.abc import Collection, Mapping

import torch

from ..state.capture import State
from ..sync import tensor_lists
from ..sync.communicator import Communicator
from ..sync.grad_hooks import flat
from ..sync.group import Group
from ..sync.outer import OuterState
from ..tensors.inventory import layout_of

WEIGHTS = "weights"


def _columns(state: State, trained: Collection[str]) -> dict[str, dict[str, torch.Tensor]]:
    """The weights, and each moment of the optimizers, by the names of the parameters."""
    parameters = state.parameters()
    columns = {WEIGHTS: {name: parameters[name] for name in trained if name in parameters}}
    for optimizer in state.optimizers():
        for name, p in parameters.items():
            for key, value in getattr(optimizer, "state", {}).get(p, {}).items():
                if (isinstance(value, torch.Tensor) and value.is_floating_point() and key != "step"
                        and (layout_of(value), value.device) == (layout_of(p), p.device)):
                    columns.setdefault(f"{type(optimizer).__name__}/{key}", {})[name] = value
    return columns


@torch.no_grad()
def reunite(state: State, named: Mapping[str, object], outer: OuterState, borrows: bool, *,
            group: Group, comm: Communicator) -> None:
    """Collective. Takes the mean of the sites' moments, and the first site's loss scale.

    The run may have stopped inside a round. borrows: those steps are of other readers.
    """
    parameters = state.parameters()
    if borrows:
        tensor_lists.copy((parameters[name], common.to(parameters[name].device))
                          for name, common in outer["common"].items() if name in parameters)
    if len(group.members) == 1:
        return
    trained = outer["common"] if outer["steps"] else ()
    columns, site = _columns(state, trained), group.site
    scalers = [each for value in flat(named.values()) for each in [getattr(value, "scaler", value)]
               if isinstance(each, torch.amp.GradScaler) and each.is_enabled()]
    listed = site.share(lambda: [[key, name] for key, column in columns.items() for name in column])
    own = [sorted({(key, name) for each in listed for key, name in each}),
           [each.state_dict() for each in scalers]]
    result = comm.exchange("gather", fields={"value": None if site.rank else own})
    told = [fields["value"] for fields in result.readers.values() if fields.get("value")]
    for scaler, saved in zip(scalers, told[0][1]):
        scaler.load_state_dict(saved)
    common = set.intersection(*({(key, name) for key, name in pairs} for pairs, _ in told))
    for key in sorted({key for key, _ in common}):
        held = {name: each for name, each in columns.get(key, {}).items() if (key, name) in common}
        result = comm.exchange("copy", values=held)     # without a codec
        group.mean(result, held, len(result.sites))
