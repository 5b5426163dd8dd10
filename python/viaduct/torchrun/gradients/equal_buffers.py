"""Leaves the buffers that are equal on all ranks out of DDP's broadcast, in steps with a codec.

A mask, or a moving average of synchronous weights, may be as large as the model. The ranks
compare hashes instead. The buffers that differed last time cross meanwhile, so that costs no wait.
"""
from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist

from ...common.tensors.hashes import MASK, box_hashes
from ..group.observers import Treatment
from ..step_times import link_clock
from .replicas import Replicas

LEAST_BYTES = 1 << 16       # of all buffers; fewer cost less than their hashes


class EqualBuffers:
    """Broadcasts those buffers of one DDP that differ. All its ranks call it together."""

    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self._differed: set[int] = set()

    def broadcast(self, buffers: Sequence[torch.Tensor],
                  send: Callable[[list[torch.Tensor]], object]) -> None:
        """Broadcasts at least the buffers that differ. send: broadcasts some of these buffers."""
        if (any(type(each) is not torch.Tensor or each.layout != torch.strided or each.is_quantized
                for each in buffers) or sum(each.nbytes for each in buffers) < LEAST_BYTES):
            send(list(buffers))
            return
        hashes = box_hashes([(each.detach(), (0,) * each.dim()) for each in buffers])
        own = torch.tensor([each - (MASK + 1) // 2 for each in hashes], device="cpu")
        marks = torch.stack([own, ~own])        # their maxima give the highest and the lowest hash
        work = self._replicas.begin(marks, dist.ReduceOp.MAX, Treatment())
        if early := [each for at, each in enumerate(buffers) if at in self._differed]:
            send(early)
        with link_clock.waiting():
            work.wait()
        differ = set((marks[0] != ~marks[1]).nonzero().flatten().tolist())
        if late := [buffers[at] for at in sorted(differ - self._differed)]:
            send(late)
        self._differed = differ
