"""The ranks that hold the same weights, and the collectives that local steps make among them."""
from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist

from ...common.messages.place import Place
from ..group.observers import Treatment
from ..step_times import link_clock
from . import marks


def reals(tensor: torch.Tensor) -> torch.Tensor:
    return torch.view_as_real(tensor) if tensor.is_complex() else tensor


def bytes_in(tensors: Sequence[torch.Tensor], device: torch.device) -> torch.Tensor:
    """Returns a copy of their bytes in one row. At least one tensor must have elements."""
    return torch.cat([each.data.contiguous().view(-1).view(torch.uint8).to(device)
                      for each in tensors if each.numel()])


def set_bytes(tensors: Sequence[torch.Tensor], row: torch.Tensor) -> None:
    for tensor, part in zip(tensors, row.split([each.nbytes for each in tensors])):
        tensor.data.copy_(part.clone().view(tensor.dtype).view(tensor.shape))


class Replicas:
    """Holds a group's ranks by site, and makes its calls. `device`: where it wants its tensors."""

    def __init__(self, place: Place, group: dist.ProcessGroup, device: torch.device) -> None:
        self.place, self._group, self.device = place, group, device
        self.ranks = dist.get_process_group_ranks(group)
        self.sites: dict[int, list[int]] = {}
        for rank in sorted(self.ranks):
            self.sites.setdefault(place.site_of(rank), []).append(rank)
        self.leads = place.rank == self.sites[place.site][0]

    @property
    def spans_sites(self) -> bool:
        return len(self.sites) > 1

    def begin(self, row: torch.Tensor, op: dist.ReduceOp.RedOpType,
              treatment: Treatment) -> dist.Work:
        """Starts an all_reduce that the program's own calls and waits may pass."""
        with marks.treated(treatment), link_clock.aside():
            work: dist.Work = dist.all_reduce(row, op, self._group, async_op=True)
        work.get_future()       # takes it out of the order of group/running/streams.py
        return work

    def holds_anywhere(self, fact: bool) -> bool:
        """Returns whether any replica has the fact. It waits on the host: a site may take long."""
        row = torch.tensor([fact], dtype=torch.int64, device="cpu")
        with marks.treated(Treatment()):
            dist.all_reduce(row, dist.ReduceOp.MAX, self._group)
        return bool(row)

    def take_first(self, tensors: Sequence[torch.Tensor]) -> None:
        """Gives the tensors the values of the site's first rank.

        The maximum of its bytes and of zeros: a broadcast inside the site would need a new group,
        which all ranks of the world must make together.
        """
        tensors = [tensor for tensor in tensors if tensor.numel()]
        if not tensors or len(self.sites[self.place.site]) == 1:
            return
        flat = bytes_in(tensors, self.device)
        if not self.leads:
            flat.zero_()
        with marks.treated(marks.INSIDE):
            dist.all_reduce(flat, dist.ReduceOp.MAX, self._group)
        set_bytes(tensors, flat)
