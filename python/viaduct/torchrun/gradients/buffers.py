"""Gives all sites the buffers that the first rank has at a merge, as DDP does in each step.

Older values would undo the steps of an overlap, and no arithmetic fits all of variances, indices
and counters. So the present values cross, but only those of buffers that differ.
"""
from __future__ import annotations

import contextlib
import zlib
from collections.abc import Iterator, Sequence

import torch
import torch.distributed as dist

from ...common.messages.mail import WorldLost
from ...common.tensors.hashes import bytes_of
from ..group.observers import Treatment
from ..step_times import link_clock
from .replicas import Replicas, bytes_in, set_bytes

GROUP_BYTES = 64 << 20      # of the tensors that are joined on the device, which may be nearly full


def _groups(tensors: Sequence[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Yields the non-empty tensors in groups of at most GROUP_BYTES. A larger one is alone."""
    group: list[torch.Tensor] = []
    size_bytes = 0
    for each in (each for each in tensors if each.numel()):
        if group and size_bytes + each.nbytes > GROUP_BYTES:
            yield group
            group, size_bytes = [], 0
        group.append(each)
        size_bytes += each.nbytes
    if group:
        yield group


class Buffers:
    """Makes one model's buffers equal. All its replicas call compare() and share() together."""

    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self._marks: torch.Tensor | None = None     # the highest checksums, and minus the lowest
        self._works: list[dist.Work] = []

    def compare(self, buffers: Sequence[torch.Tensor]) -> None:
        """Begins to find out which buffers differ between the replicas."""
        checksums = [zlib.crc32(bytes_of(part)) for group in _groups(buffers)
                     for part in bytes_in(group, self._replicas.device).cpu().split(
                         [each.nbytes for each in group])]
        if checksums:
            own = torch.tensor(checksums, device="cpu")
            self._marks = self._begin(torch.stack([own, -own]))

    def share(self, buffers: Sequence[torch.Tensor]) -> None:
        """Gives those buffers the first rank's values, once after each compare().

        That rank's site does not wait. A second site falls behind it by one transfer, and stays
        there. Further sites also wait for each other. Only one group travels at a time.
        """
        marks, self._marks = self._marks, None
        if marks is None or not self._await():
            return
        replicas, chosen = self._replicas, [each for each in buffers if each.numel()]
        if len(chosen) == marks.shape[1]:       # otherwise the program has added or removed some
            chosen = [each for each, spread in zip(chosen, marks.sum(0).tolist()) if spread]
        first = replicas.ranks[0]
        for group in _groups(chosen):
            if self._works and not self._await():
                return
            row = bytes_in(group, replicas.device)
            self._begin(row if replicas.place.rank == first else row.zero_())
            if first not in replicas.sites[replicas.place.site]:
                if not self._await():
                    return
                set_bytes(group, row)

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
