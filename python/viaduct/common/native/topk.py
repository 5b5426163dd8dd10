"""Applies the codec `top-k` of lib/base/training/topk.h to tensors.

A code is a fp32 tensor too, as the link's are.
"""
from __future__ import annotations

import torch

from .link import _load


def _address(tensor: torch.Tensor) -> int:
    assert tensor.dtype == torch.float32 and tensor.device.type == "cpu" and tensor.is_contiguous()
    return int(tensor.data_ptr())


def words(elements: int, density: float) -> int:
    """Returns the length of a code, in words of 32 bits."""
    return int(_load().viaduct_link_code_words(elements, density))


def encode(values: torch.Tensor, density: float, code: torch.Tensor) -> None:
    """Encodes `values` into `code`, and replaces them by what the code decodes to."""
    assert code.numel() == words(values.numel(), density)
    _load().viaduct_link_encode(_address(values), values.numel(), density, _address(code))


def add_decoded(code: torch.Tensor, density: float, factor: float, total: torch.Tensor) -> None:
    """Adds the values of a code, times `factor`, to `total`.

    Raises ValueError for a code that does not fit `total`, which may then have a part of it.
    """
    _decode(code, density, factor, _address(total), total.numel())


def check(code: torch.Tensor, density: float, elements: int) -> None:
    """Raises what add_decoded() would."""
    _decode(code, density, 1.0, None, elements)


def _decode(code: torch.Tensor, density: float, factor: float, total: int | None,
            elements: int) -> None:
    why = _load().viaduct_link_decode(total, elements, density, _address(code), code.numel(),
                                      factor)
    if why:
        raise ValueError(why.decode())
