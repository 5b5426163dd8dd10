"""Leaves the gradients of a model in DistributedDataParallel to run.average().

DDP would reduce them a second time. It also lays out its buckets anew after the first backward pass
of a process, which changes the order of its sums: a restart would then change the bits.
"""
import contextlib
from collections.abc import Iterable

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel


class Handover:
    """A script's own communication hook stays in place."""

    def __init__(self, objects: Iterable[object]) -> None:
        self._active = True
        for model in objects:
            for module in model.modules() if isinstance(model, torch.nn.Module) else ():
                if isinstance(module, DistributedDataParallel):
                    with contextlib.suppress(RuntimeError):     # it has a hook
                        module.register_comm_hook(module.process_group, self._reduce)

    def close(self) -> None:
        """DDP averages again. A hook cannot be removed."""
        self._active = False

    # DDP compares these annotations with the classes, so they cannot be postponed.
    def _reduce(self, group: "dist.ProcessGroup",
                bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        if not self._active:
            from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
            return allreduce_hook(group, bucket)
        gradients = bucket.buffer()
        done: torch.futures.Future[torch.Tensor] = torch.futures.Future(
            devices=[gradients.device] if gradients.is_cuda else None)
        done.set_result(gradients)
        return done
