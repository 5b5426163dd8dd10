"""Makes a site's calls of the script's NCCL group. They order streams; the host goes on.

All but the all-to-all use the links that DDP or FSDP2 have opened, so NCCL needs no new buffers.

- The ranks meet in gloo between two batches of chunks, and while they wait for a disk. So NCCL's
  watchdog never sees such a wait.
- A sharded model uses a reduce-scatter, which mostly adds zeros. An all-to-all would move less, but
  NCCL would keep buffers for each pair of GPUs.
"""
from __future__ import annotations

import functools
import inspect
from typing import Any

import torch.distributed as dist
from torch import Tensor


def is_there() -> bool:
    return dist.is_initialized() and "nccl" in dist.get_backend_config()


@functools.cache
def _mean_call() -> tuple[Any, Any]:
    """Returns the group's bare allreduce, and the options for a mean.

    A step makes that call once per large tensor, so it skips the layers of Python above the group.
    """
    options = dist.AllreduceOptions()
    options.reduceOp = dist.ReduceOp(dist.ReduceOp.AVG)
    return inspect.unwrap(dist.ProcessGroup.allreduce), options


def begin_mean(flat: Tensor) -> Any:
    """Begins to average `flat` over the site's ranks, in place.

    A stream may use `flat` after the wait() of what this returns.
    """
    call, options = _mean_call()
    return call(dist.group.WORLD, [flat], options)


def reduce_scatter(row: Tensor, table: Tensor) -> None:
    getattr(dist, "reduce_scatter_single", dist.reduce_scatter_tensor)(row, table)


def all_gather(table: Tensor, row: Tensor) -> None:
    getattr(dist, "all_gather_single", dist.all_gather_into_tensor)(table, row)


def broadcast(flat: Tensor) -> None:
    """Overwrites `flat` with that of rank 0."""
    dist.broadcast(flat, 0)


def all_to_all(taken: Tensor, sent: Tensor, *sizes: Any) -> None:
    dist.all_to_all_single(taken, sent, *sizes)
