"""Finds the running averages of norm layers and optimizers, in which a NaN stays for ever.

The training loss does not show such a NaN. Other buffers may be masks or placeholders, so their
values prove no fault.
"""
from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
from torch.nn.modules.batchnorm import _NormBase

from ...common.tensors.local_shards import local

OF_LAYERS = ("running_mean", "running_var")
OF_OPTIMIZERS = frozenset({"exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "momentum_buffer",
                           "square_avg", "exp_avg_sq_row", "exp_avg_sq_col", "row_var", "col_var"})


def of(parameters: Mapping[str, torch.Tensor], buffers: Mapping[str, torch.Tensor],
       optimizers: Iterable[torch.optim.Optimizer],
       layers: Iterable[torch.nn.Module]) -> dict[str, torch.Tensor]:
    """Returns this rank's averages by name, without quantized and sparse ones."""
    running = {id(getattr(layer, key, None)) for layer in layers if isinstance(layer, _NormBase)
               for key in OF_LAYERS}
    found = {name: each for name, each in buffers.items() if id(each) in running}
    for optimizer in (each for each in optimizers if isinstance(each.state, Mapping)):
        for name, weight in parameters.items():
            if isinstance(slot := optimizer.state.get(weight), dict):
                found.update({f"{name}/{key}": each for key, each in slot.items()
                              if key in OF_OPTIMIZERS and isinstance(each, torch.Tensor)})
    return {name: each for name, each in found.items() if each.layout == torch.strided
            and type(local(each)) is torch.Tensor and each.element_size() > 1}
