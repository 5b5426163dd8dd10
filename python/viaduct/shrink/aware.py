"""Quantization-aware training: the student computes with torchao's simulated rounding.

No module is replaced. So checkpoints hold ordinary float weights, which the export quantizes.
"""
from __future__ import annotations

import functools
from typing import Any, NamedTuple

import torch

from ..compress.batches import Outputs, Tensors
from ..compress.llm_compressor import GROUPS
from ..compress.needs import ExportError
from ..compress.onnx_quantize import BLOCK
from .channels import has_matrix
from .wishes import Aware


class Grid(NamedTuple):
    """groups: sizes of those that share a scale, or none for a row. values: tensor, token or ''."""

    bits: int
    symmetric: bool
    groups: tuple[int, ...]
    values: str = ""
    head: bool = True
    convolutions: bool = False


def grid_of(aware: Aware) -> Grid:
    """As the format rounds. Of several formats, the first of these counts."""
    weights_only = aware.scheme == "weight-only" or aware.bits == 4
    bits = aware.bits or 8
    if "gguf" in aware.formats:
        return Grid(bits, bits == 8, (32,), head=bits == 8)
    if "compressed-tensors" in aware.formats:
        values = "" if weights_only else {"static": "tensor", "dynamic": "token"}.get(aware.scheme)
        return Grid(bits, True, GROUPS if bits == 4 else (), values or "", head=False)
    if weights_only:
        return Grid(bits, False, (BLOCK,))
    return Grid(7, True, (), "tensor", convolutions=True)


def _round_rows(rows: torch.Tensor, bits: int, symmetric: bool) -> torch.Tensor:
    """Each row has its own range. Gradients pass as if nothing were rounded."""
    from torchao.quantization import quant_primitives as ao
    mapping = ao.MappingType.SYMMETRIC if symmetric else ao.MappingType.ASYMMETRIC
    block, bounds = (1, rows.shape[1]), (-2 ** (bits - 1), 2 ** (bits - 1) - 1)
    values = rows.detach().float()
    scale, zero = ao.choose_qparams_affine(values, mapping, block, torch.int8, *bounds, eps=1e-9)
    integers = ao.quantize_affine(values, block, scale, zero, torch.int8, *bounds)
    result = ao.dequantize_affine(integers, block, scale, zero, torch.int8, *bounds)
    return rows + (result - values).to(rows.dtype)


def rounded(weight: torch.Tensor, grid: Grid) -> torch.Tensor:
    """weight: with a row for each output."""
    rows = weight.flatten(1)
    width = rows.shape[1]
    group = next((size for size in grid.groups if width % size == 0),
                 grid.groups[0] if len(grid.groups) == 1 else width)
    groups = torch.nn.functional.pad(rows, (0, -width % group)).reshape(-1, group)
    result = _round_rows(groups, grid.bits, grid.symmetric)
    return result.view(len(rows), -1)[:, :width].reshape(weight.shape)


def _round_values(per_tensor: bool, _: Any, args: Any) -> Any:
    rows = args[0].reshape((1, -1) if per_tensor else (-1, args[0].shape[-1]))
    return (_round_rows(rows, 8, False).view(args[0].shape), *args[1:])


class Rounding:
    """Calls the student as it will compute after its quantization."""

    def __init__(self, function: Outputs, aware: Aware) -> None:
        self._function, self._grid = function, grid_of(aware)
        layers = {name: each for name, each in function.model.named_modules() if has_matrix(each)
                  and "weight" in each._parameters and not getattr(each, "transposed", False)
                  and (self._grid.convolutions or each.weight.dim() == 2)}
        aware.layers.check([name for name, _ in function.model.named_modules()])
        names = list(layers)[:None if self._grid.head else -1]
        self._layers = {name: layers[name] for name in names
                        if not aware.layers.stays_float([name])}
        if not self._layers:
            raise ExportError("export.quantize.aware finds no layer that this quantization "
                              "changes. Remove that key, or choose another export.quantize.scheme")

    def __call__(self, *inputs: torch.Tensor) -> Tensors:
        grid, weights = self._grid, {}
        for name, layer in self._layers.items():
            weight = (rounded(layer.weight.T, grid).T if type(layer).__name__ == "Conv1D"
                      else rounded(layer.weight, grid))
            weights[".".join(filter(None, ("model", name, "weight")))] = weight
        hook = functools.partial(_round_values, grid.values == "tensor")
        hooks = [layer.register_forward_pre_hook(hook) for layer in self._layers.values()
                 if grid.values]
        try:        # an embedding that is tied to the head stays as it is
            return torch.func.functional_call(self._function, weights, inputs, tie_weights=False)
        finally:
            for each in hooks:
                each.remove()
