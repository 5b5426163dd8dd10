"""What each ReduceOp computes."""
from __future__ import annotations

import functools
from typing import Any

import torch
import torch.distributed as dist

from ..transport.inside import Combine

_COMBINE: dict[str, Combine] = {
    "SUM": torch.Tensor.add_, "AVG": torch.Tensor.add_, "PREMUL_SUM": torch.Tensor.add_,
    "PRODUCT": torch.Tensor.mul_,
    "MIN": lambda total, other: torch.minimum(total, other, out=total),
    "MAX": lambda total, other: torch.maximum(total, other, out=total),
    "BAND": torch.Tensor.bitwise_and_, "BOR": torch.Tensor.bitwise_or_,
    "BXOR": torch.Tensor.bitwise_xor_,
}


@functools.cache
def _is_defined(name: str, dtype: torch.dtype) -> bool:
    if name in ("BAND", "BOR", "BXOR"):
        return not (dtype.is_floating_point or dtype.is_complex)
    if dtype.is_floating_point:
        return dtype.itemsize > 1
    if dtype.is_complex:
        return name not in ("MIN", "MAX")
    if name == "PREMUL_SUM" or (name == "AVG" and dtype == torch.bool):
        return False
    return dtype.is_signed or dtype.itemsize == 1


class Reduction:
    def __init__(self, op: Any, like: torch.Tensor, count: int) -> None:
        """Looks up an op and checks the type. count: of the ranks whose values it combines."""
        self.name = next((name for name in _COMBINE if op == getattr(dist.ReduceOp, name)), "")
        if not self.name or not _is_defined(self.name, like.dtype):
            raise RuntimeError(f"viaduct: Cannot use ReduceOp.{self.name or op} with {like.dtype}")
        self.combine = _COMBINE[self.name]
        self.adds = self.combine is _COMBINE["SUM"]
        self.native = dist.ReduceOp.SUM if self.adds else op
        self._factor = op.__getstate__()[1] if self.name == "PREMUL_SUM" else None
        self._divisor = count if self.name == "AVG" else 1
        # As NCCL, since the sum may overflow. Not by the device: another site may have CPUs.
        if self.name == "AVG" and like.dtype == torch.float16:
            self._factor, self._divisor = 1 / count, 1

    def before(self, row: torch.Tensor) -> torch.Tensor:
        return row if self._factor is None else row.mul_(self._factor)

    def after(self, row: torch.Tensor) -> torch.Tensor:
        if self._divisor == 1:
            return row
        exact = row.is_floating_point() or row.is_complex()
        if row.is_floating_point() and not row.is_cpu:      # CUDA would multiply by 1 / number
            return row.div_(row.new_full((1,), self._divisor, dtype=torch.float32))
        return row.div_(self._divisor, rounding_mode=None if exact else "trunc")
