"""The calls that a site makes of the script's NCCL group. They order streams; the host goes on.

All but the all-to-all use the links that DDP or FSDP2 have opened, so NCCL needs no new buffers.
"""
from __future__ import annotations

from typing import Any

import torch.distributed as dist
from torch import Tensor


def is_there() -> bool:
    return dist.is_initialized() and "nccl" in dist.get_backend_config()


def begin_mean(flat: Tensor) -> Any:
    """In place. A stream may use `flat` after the wait() of what this returns."""
    return dist.all_reduce(flat, dist.ReduceOp.AVG, async_op=True)


def reduce_scatter(row: Tensor, table: Tensor) -> None:
    getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)(row, table)


def all_gather(table: Tensor, row: Tensor) -> None:
    getattr(dist, "all_gather_single", dist.all_gather_into_tensor)(table, row)


def broadcast(flat: Tensor) -> None:
    """From rank 0."""
    dist.broadcast(flat, 0)


def all_to_all(taken: Tensor, sent: Tensor, *sizes: Any) -> None:
    dist.all_to_all_single(taken, sent, *sizes)
