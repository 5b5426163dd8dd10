"""Finds the running averages of norm layers and optimizers, in which a NaN stays for ever.

The training loss does not show such a NaN. Other buffers may be masks or placeholders, so their
values prove no fault.
"""
from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

import torch

from ...common.tensors.local_shards import local

OF_LAYERS = re.compile(r"(^|[./])running_(mean|var)$")
OF_OPTIMIZERS = frozenset({"exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "momentum_buffer",
                           "square_avg", "exp_avg_sq_row", "exp_avg_sq_col", "row_var", "col_var"})


def is_statistic(key: str) -> bool:
    """Tells whether a seal keeps such an average under this key."""
    if key.startswith("buffers/"):
        return bool(OF_LAYERS.search(key))
    return key.startswith("state/") and key.rpartition("/")[2] in OF_OPTIMIZERS


def of(parameters: Mapping[str, torch.Tensor], buffers: Mapping[str, torch.Tensor],
       optimizers: Iterable[torch.optim.Optimizer]) -> dict[str, torch.Tensor]:
    """Returns this rank's averages by name, without quantized and sparse ones."""
    found = {name: each for name, each in buffers.items() if OF_LAYERS.search(name)}
    for optimizer in (each for each in optimizers if isinstance(each.state, Mapping)):
        for name, weight in parameters.items():
            if isinstance(slot := optimizer.state.get(weight), dict):
                found.update({f"{name}/{key}": each for key, each in slot.items()
                              if key in OF_OPTIMIZERS and isinstance(each, torch.Tensor)})
    return {name: each for name, each in found.items() if each.layout == torch.strided
            and type(local(each)) is torch.Tensor and each.element_size() > 1}
