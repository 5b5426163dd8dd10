"""Gives every rank the buffers of the run's first rank after each backward pass, as DDP does."""
from __future__ import annotations

import json
import zlib
from collections.abc import Mapping
from typing import Callable

import torch

from ....common.tensors.hashes import bytes_of
from ....common.tensors.local_shards import is_distributed
from ...mesh import buckets
from ...mesh.site import Site
from ..notes import BufferList, Note

SMALL_BYTES = 1 << 16       # larger buffers are mostly constant tables: they go only when changed


def _bytes_in(contiguous: torch.Tensor) -> torch.Tensor:
    return contiguous.as_strided((contiguous.numel(),), (1,)).view(torch.uint8)


def _fits(buffer: torch.Tensor, shape: list[int], size_bytes: int) -> bool:
    return 0 < size_bytes == buffer.nbytes and list(buffer.shape) == shape and all(buffer.stride())


def shares_by_default(model: torch.nn.Module) -> bool:
    """FSDP and tensor parallelism leave each rank its own buffers, and DDP can be told to."""
    return not any(map(is_distributed, model.parameters())) and all(
        module.broadcast_buffers is not False for module in model.modules()
        if isinstance(module, torch.nn.parallel.DistributedDataParallel))


class Buffers:
    """find(): the buffers by name. Modules may replace them, so it is called each time."""

    def __init__(self, site: Site, find: Callable[[], dict[str, torch.Tensor]] | None) -> None:
        """Collective. None: each rank keeps its own."""
        self._find: Callable[[], dict[str, torch.Tensor]] = find or dict
        self.are_shared = find is not None
        sizes = {name: buffer.nbytes for name, buffer in self._plain().items()}
        held = [json.loads(text) for text in site.gather(json.dumps(sizes).encode())]
        self.size_bytes = sum({k: v for each in held for k, v in each.items()}.values())
        self.names = {name for each in held for name in each}       # at the join
        self._gives = set(sizes).difference(*held[:site.rank])
        self._rank = site.rank
        self.rank_0_has_all = bool(held[0]) and all(set(each) <= set(held[0]) for each in held)
        self._last: dict[str, torch.Tensor] = {}
        self.spared: set[str] = set()       # by take()

    def _plain(self) -> dict[str, torch.Tensor]:
        return {name: buffer for name, buffer in self._find().items()
                if not is_distributed(buffer) and buffer.layout == torch.strided}

    def remember(self) -> None:
        """At the first boundary of a process: changes count from here."""
        self._last = {name: buffer.clone() for name, buffer in self._plain().items()
                      if name in self._gives and buffer.nbytes > SMALL_BYTES}

    def due(self, whole: bool = False) -> tuple[BufferList, list[torch.Tensor]]:
        """The list for this rank's note, and those buffers."""
        listed, found = [], []
        for name, buffer in self._plain().items() if self._gives else ():
            if name not in self._gives:
                continue
            if buffer.nbytes > SMALL_BYTES:
                last = self._last.get(name)
                if not whole and last is not None and torch.equal(last.to(buffer), buffer):
                    continue
                self._last[name] = buffer.clone()
            listed.append((name, list(buffer.shape), buffer.nbytes))
            found.append(buffer)
        return listed, found

    def pack(self, whole: bool = False) -> tuple[BufferList, bytes]:
        """The list and the data for this rank's note."""
        listed, found = self.due(whole)
        return listed, b"".join(map(bytes_of, found))

    def broadcast(self, listed: BufferList, given: list[torch.Tensor], gpu: torch.device) -> None:
        """Collective. As take(), from GPU to GPU, so that the host need not wait for them.

        listed: by rank 0. given: by due().
        """
        if self._rank == 0:
            buckets.from_first([_bytes_in(each.data.contiguous()) for each in given], gpu, 0)
            return
        buffers, rooms, scattered = self._plain(), [], []
        for name, shape, size_bytes in listed:
            buffer = buffers.get(name)
            if buffer is None or not _fits(buffer, shape, size_bytes):
                rooms.append(torch.empty(size_bytes, dtype=torch.uint8, device=gpu))
                continue
            rooms.append(buffer.data.contiguous())
            scattered += [] if buffer.is_contiguous() else [(buffer.data, rooms[-1])]
        buckets.from_first(list(map(_bytes_in, rooms)), gpu, self._rank)
        buckets.copy_all(scattered)

    def checksums(self) -> dict[str, int]:
        return {name: zlib.crc32(bytes_of(buffer)) for name, buffer in self._plain().items()}

    def take(self, note: Note, then: Mapping[str, int] | None = None) -> None:
        """From the note of the first site. A cache that has grown to another shape stays.

        then: the checksums() at the time of an old note. What agreed then, as a counter, stays too.
        """
        if not note.data:
            return
        buffers, data, at = self._plain(), bytearray(note.data), 0
        for name, shape, size_bytes in note.fields["buffers"]:
            buffer = None if name in self.spared else buffers.get(name)
            if buffer is not None and _fits(buffer, shape, size_bytes) and not (
                    then and then.get(name) == zlib.crc32(data[at:at + size_bytes])):
                value = torch.frombuffer(data[at:at + size_bytes], dtype=buffer.dtype).view(shape)
                # Through .data, because a graph that is still needed may hold the buffer.
                buffer.data.copy_(value)
            at += size_bytes
