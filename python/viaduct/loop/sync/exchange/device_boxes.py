"""Copies between a GPU and the boxes of the link.

A box is only address space until it is used, and a pinned page takes memory. So a page is pinned
when it is first copied: the chunks of a frozen model never are.
"""
from __future__ import annotations

import contextlib
import functools
import mmap
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from ctypes import c_char
from typing import Any, NamedTuple

import torch

from ....common import timing
from ....common.tensors import devices


class Copy(NamedTuple):
    address: int        # in the host's memory
    offset_bytes: int   # in a tensor of the GPU
    size_bytes: int


def _joined(copies: Iterable[Copy]) -> list[Copy]:
    """Neighbours on both sides become one."""
    found: list[Copy] = []
    for copy in copies:
        if found and (found[-1].size_bytes == copy.address - found[-1].address
                      == copy.offset_bytes - found[-1].offset_bytes):
            found[-1] = found[-1]._replace(size_bytes=found[-1].size_bytes + copy.size_bytes)
        else:
            found.append(copy)
    return found


@functools.lru_cache(maxsize=4096)
@torch.inference_mode(False)
def _host(first: int, end: int) -> torch.Tensor:
    return torch.frombuffer((c_char * (end - first)).from_address(first), dtype=torch.uint8)


class DeviceBoxes:
    """Call to_host() and to_device() inside copying(). pins: the addresses lie in a box."""

    def __init__(self) -> None:
        self._device = torch.device("cpu")
        self._pins: dict[int, devices.Pinned] = {}      # by their first address
        self._edges: list[int] = []                     # where one begins or ends, rising
        self._can_pin, self.is_used = True, False
        self._leaving: tuple[Any, torch.Tensor] | None = None   # the newest copy's end and source
        self._before: Any = None        # the end of the script's kernels, until the host has waited

    def release(self) -> None:
        """Before the link frees its boxes."""
        for pinned in self._pins.values():
            pinned.release()
        self._pins, self._edges = {}, []

    def _stream(self) -> Any:
        return devices.module_of(self._device).current_stream(self._device)

    @contextlib.contextmanager
    def copying(self, device: torch.device) -> Iterator[None]:
        """At its end all copies have landed."""
        self._device, self.is_used = device, True
        if not devices.is_gpu(device):      # the script has moved its model since the join
            yield
            return
        self._before = self._stream().record_event()
        try:
            yield
        finally:
            self._let_go()
            self.wait(self._stream())

    def wait(self, work: Any) -> None:
        """The host waits for a stream, or for what to_host() has returned."""
        before, self._before = self._before, None
        if before is not None:
            with timing.part(None):
                before.synchronize()
        if work is not None:
            with timing.part("link"):
                work.synchronize()

    def to_host(self, source: torch.Tensor, copies: Iterable[Copy], pins: bool) -> Any:
        """Beside the kernels that make the next source. The caller leaves these bytes alone."""
        pairs = self._pairs(source, copies, pins)
        if not devices.is_gpu(self._device):
            for host, part in pairs:
                host.copy_(part)
            return None
        with devices.beside(self._device, "link") as stream:
            for host, part in pairs:
                host.copy_(part, non_blocking=True)
            landed = stream.record_event()
        self._let_go()
        self._leaving = landed, source
        return landed

    def _let_go(self) -> None:
        """The allocator may give the memory of a source to the very next kernel."""
        if self._leaving:
            self._stream().wait_event(self._leaving[0])
            self._leaving = None

    def to_device(self, target: torch.Tensor, copies: Iterable[Copy], pins: bool) -> None:
        """On the current stream, whose next kernel needs these bytes."""
        for host, part in self._pairs(target, copies, pins):
            part.copy_(host, non_blocking=True)

    def _pairs(self, tensor: torch.Tensor, copies: Iterable[Copy],
               pins: bool) -> list[tuple[torch.Tensor, torch.Tensor]]:
        joined = _joined(copies)
        if pins and devices.is_gpu(self._device):
            self._pin(joined)
        return [(_host(first, end), tensor.narrow(0, offset_bytes + first - address, end - first))
                for address, offset_bytes, size_bytes in joined
                for first, end in self._between_edges(address, address + size_bytes)]

    def _between_edges(self, first: int, end: int) -> Iterator[tuple[int, int]]:
        """CUDA refuses a copy across the edge of a pinned range, and ranges that overlap."""
        inner = self._edges[bisect_right(self._edges, first):bisect_left(self._edges, end)]
        return zip([first, *inner], [*inner, end])

    def _pin(self, copies: list[Copy]) -> None:
        ranges: list[list[int]] = []
        for address, _, size_bytes in sorted(copies):
            first, end = address - address % mmap.PAGESIZE, address + size_bytes
            if not ranges or ranges[-1][1] < first:
                ranges.append([first, end])
            ranges[-1][1] = end + -end % mmap.PAGESIZE
        for first, end in (part for each in ranges for part in self._between_edges(*each)):
            below = bisect_right(self._edges, first)
            if self._can_pin and not (below and self._edges[below - 1] in self._pins):
                pinned = devices.Pinned(self._device, first, end - first)
                self._can_pin = pinned.is_pinned
                if pinned.is_pinned:
                    self._pins[first], self._edges = pinned, sorted({*self._edges, first, end})
