"""Leaves the gradients of a model in DistributedDataParallel to run.average().

DDP would reduce them a second time. It also lays out its buckets anew after the first backward pass
of a process, which changes the order of its sums: a restart would then change the bits.
"""
import contextlib
from collections.abc import Callable, Iterable
from typing import Optional

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

Answer = torch.futures.Future[torch.Tensor]
Listener = Callable[[dist.GradBucket], Optional[Answer]]    # may have kept that of unchanged()


def unchanged(bucket: dist.GradBucket) -> Answer:
    """It needs no event: autograd joins the streams of a pass before DDP reads the result."""
    done: Answer = torch.futures.Future()
    done.set_result(bucket.buffer())
    return done


class Handover:
    """A script's own communication hook stays in place."""

    def __init__(self, objects: Iterable[object]) -> None:
        self._active = True
        self.wrappers = list(dict.fromkeys(
            module for model in objects if isinstance(model, torch.nn.Module)
            for module in model.modules() if isinstance(module, DistributedDataParallel)))
        self.hooked: list[DistributedDataParallel] = []
        self.listeners: dict[int, Listener] = {}   # by index in `hooked`
        for module in self.wrappers:
            with contextlib.suppress(RuntimeError):     # it has a hook
                module.register_comm_hook((module.process_group, len(self.hooked)), self._reduce)
                self.hooked.append(module)

    def close(self) -> None:
        """DDP averages again. A hook cannot be removed."""
        self._active = False
        self.wrappers, self.hooked, self.listeners = [], [], {}     # the hook would keep them

    # DDP compares these annotations with the classes, so they cannot be postponed.
    def _reduce(self, state: "tuple[dist.ProcessGroup, int]",
                bucket: dist.GradBucket) -> torch.futures.Future[torch.Tensor]:
        group, number = state
        if not self._active:
            from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
            return allreduce_hook(group, bucket)
        listener = self.listeners.get(number)
        return (listener(bucket) if listener else None) or unchanged(bucket)
