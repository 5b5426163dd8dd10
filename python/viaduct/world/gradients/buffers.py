"""Gives all sites the buffers that the first rank has at a merge, as DDP does in each step.

Older values would undo the steps of an overlap, and no arithmetic fits all of variances, indices
and counters. So the present values cross, but only those of buffers that differ.
"""
from __future__ import annotations

import contextlib
import zlib
from collections.abc import Sequence

import torch
import torch.distributed as dist

from ...common.messages.mail import WorldLost
from ...common.tensors.hashes import bytes_of
from ..group.observers import Treatment
from ..step_times import link_clock
from .replicas import Replicas, bytes_in, set_bytes


class Buffers:
    """Serves one model. All its replicas call compare() and share() together."""

    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self._marks: torch.Tensor | None = None     # the highest checksums, and minus the lowest
        self._works: list[dist.Work] = []

    def compare(self, buffers: Sequence[torch.Tensor]) -> None:
        """Begins to find out which buffers differ between the replicas."""
        if sizes := [each.nbytes for each in buffers if each.numel()]:
            parts = bytes_in(buffers, self._replicas.device).cpu().split(sizes)
            own = torch.tensor([zlib.crc32(bytes_of(each)) for each in parts], device="cpu")
            self._marks = self._begin(torch.stack([own, -own]))

    def share(self, buffers: Sequence[torch.Tensor]) -> None:
        """Gives those buffers the first rank's values, once after each compare().

        That rank's site does not wait. A second site falls behind it by one transfer, and stays
        there. Further sites also wait for each other.
        """
        marks, self._marks = self._marks, None
        if marks is None or not self._await():
            return
        replicas, chosen = self._replicas, [each for each in buffers if each.numel()]
        if len(chosen) == marks.shape[1]:       # otherwise the program has added or removed some
            chosen = [each for each, spread in zip(chosen, marks.sum(0).tolist()) if spread]
        if not chosen:
            return
        row, first = bytes_in(chosen, replicas.device), replicas.ranks[0]
        self._begin(row if replicas.place.rank == first else row.zero_())
        if first not in replicas.sites[replicas.place.site] and self._await():
            set_bytes(chosen, row)

    def _begin(self, row: torch.Tensor) -> torch.Tensor:
        self._works.append(self._replicas.begin(row, dist.ReduceOp.MAX, Treatment()))
        return row

    def _await(self) -> bool:
        """Waits for the open calls, and returns False if a site has ended.

        A signal reaches the sites at different steps. The next change that lacks a site raises.
        """
        works, self._works = self._works, []
        with contextlib.suppress(WorldLost), link_clock.waiting():
            for work in works:
                work.wait()
            return True
        return False

    def close(self) -> None:
        """Waits until the other sites have this rank's part."""
        self._marks = None
        with contextlib.suppress(dist.DistBackendError):
            self._await()
