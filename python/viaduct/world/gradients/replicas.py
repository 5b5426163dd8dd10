"""The ranks that hold the same weights, and the collectives that local steps make among them."""
from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import torch
import torch.distributed as dist

from ...common.messages.place import Place
from ..group.observers import Treatment
from . import marks
from .codec import rounding

BATCH_ELEMENTS = 1 << 26    # bounds the flat copy of a merge


def reals(tensor: torch.Tensor) -> torch.Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def _batches(tensors: Iterable[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    batch: list[torch.Tensor] = []
    elements = 0
    for tensor in tensors:
        batch.append(tensor)
        elements += tensor.numel()
        if elements >= BATCH_ELEMENTS:
            yield batch
            batch, elements = [], 0
    if batch:
        yield batch


class Replicas:
    """`device` is where the group wants its tensors."""

    def __init__(self, place: Place, group: dist.ProcessGroup, device: torch.device) -> None:
        self.place, self._group, self._device = place, group, device
        self.ranks = dist.get_process_group_ranks(group)
        self.sites: dict[int, list[int]] = {}
        for rank in sorted(self.ranks):
            self.sites.setdefault(place.site_of(rank), []).append(rank)
        self.leads = place.rank == self.sites[place.site][0]

    @property
    def spans_sites(self) -> bool:
        return len(self.sites) > 1

    def average(self, tensors: Iterable[torch.Tensor], codec: str) -> None:
        """In place. A site counts once for each of its ranks."""
        for batch in _batches(map(reals, tensors)):
            sizes = [tensor.numel() for tensor in batch]
            flat = torch.cat([tensor.flatten().to(self._device) for tensor in batch])
            with marks.treated(Treatment(rounding(codec, sizes))):
                dist.all_reduce(flat, group=self._group)
            # CUDA would multiply by the reciprocal of a plain number, unlike a CPU.
            flat.div_(flat.new_full((1,), len(self.ranks)))
            for tensor, mean in zip(batch, flat.split(sizes)):
                tensor.copy_(mean.view(tensor.shape))

    def largest(self, values: Sequence[int]) -> list[int]:
        """Of each, over all replicas. On the host, since it may wait long for a slower site."""
        row = torch.tensor(values, dtype=torch.int64, device="cpu")
        with marks.treated(Treatment()):
            dist.all_reduce(row, dist.ReduceOp.MAX, self._group)
        return row.tolist()

    def take_first(self, tensors: Sequence[torch.Tensor], inside: bool) -> None:
        """The values of the site's first rank, or of the group's.

        The maximum of its bytes and of zeros: a broadcast inside the site would need a new group,
        which all ranks of the world must make together.
        """
        ranks = self.sites[self.place.site] if inside else self.ranks
        tensors = [tensor for tensor in tensors if tensor.numel()]
        if not tensors or len(ranks) == 1:
            return
        parts = [each.data.contiguous().view(-1).view(torch.uint8) for each in tensors]
        flat = torch.cat([part.to(self._device) for part in parts])
        if self.place.rank != ranks[0]:
            flat.zero_()
        with marks.treated(Treatment(inside=inside)):
            dist.all_reduce(flat, dist.ReduceOp.MAX, self._group)
        for tensor, part in zip(tensors, flat.split([part.numel() for part in parts])):
            tensor.data.copy_(part.clone().view(tensor.dtype).view(tensor.shape))
