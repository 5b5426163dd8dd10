"""Gives every rank the buffers of the run's first rank after each backward pass, as DDP does."""
from __future__ import annotations

import ctypes
import json
from typing import Callable

import torch

from ..mesh.site import Site
from ..tensors.local_shards import is_distributed
from .notes import BufferList, Note

SMALL_BYTES = 1 << 16       # larger buffers are mostly constant tables: they go only when changed


def bytes_of(tensor: torch.Tensor) -> bytes:
    """Its elements in row-major order. NumPy may be missing, and lacks bfloat16."""
    plain = tensor.detach().cpu().contiguous()
    return ctypes.string_at(plain.data_ptr(), plain.nbytes) if plain.nbytes else b""


def shares_by_default(model: torch.nn.Module) -> bool:
    """FSDP and tensor parallelism leave each rank its own buffers, and DDP can be told to."""
    return not any(map(is_distributed, model.parameters())) and all(
        module.broadcast_buffers is not False for module in model.modules()
        if isinstance(module, torch.nn.parallel.DistributedDataParallel))


class Buffers:
    """find(): the buffers by name. Modules may replace them, so it is called each time."""

    def __init__(self, site: Site, find: Callable[[], dict[str, torch.Tensor]]) -> None:
        """Collective."""
        self._find = find
        sizes = {name: buffer.nbytes for name, buffer in self._plain().items()}
        held = [json.loads(text) for text in site.gather(json.dumps(sizes).encode())]
        self.size_bytes = sum({k: v for each in held for k, v in each.items()}.values())
        self._gives = set(sizes).difference(*held[:site.rank])
        self._last: dict[str, torch.Tensor] = {}

    def _plain(self) -> dict[str, torch.Tensor]:
        return {name: buffer for name, buffer in self._find().items()
                if not is_distributed(buffer) and buffer.layout == torch.strided}

    def remember(self) -> None:
        """At the first boundary of a process: changes count from here."""
        self._last = {name: buffer.clone() for name, buffer in self._plain().items()
                      if name in self._gives and buffer.nbytes > SMALL_BYTES}

    def pack(self, whole: bool = False) -> tuple[BufferList, bytes]:
        """The list and the data for this rank's note."""
        listed, pieces = [], []
        for name, buffer in self._plain().items() if self._gives else ():
            if name not in self._gives:
                continue
            if buffer.nbytes > SMALL_BYTES:
                last = self._last.get(name)
                if not whole and last is not None and torch.equal(last.to(buffer), buffer):
                    continue
                self._last[name] = buffer.clone()
            listed.append((name, list(buffer.shape), buffer.nbytes))
            pieces.append(bytes_of(buffer))
        return listed, b"".join(pieces)

    def take(self, note: Note) -> None:
        """From the note of the first site. A cache that has grown to another shape stays."""
        if not note.data:
            return
        buffers, data, at = self._plain(), bytearray(note.data), 0
        for name, shape, size_bytes in note.fields["buffers"]:
            buffer = buffers.get(name)
            if size_bytes and buffer is not None and (list(buffer.shape), buffer.nbytes) == (
                    shape, size_bytes):
                value = torch.frombuffer(data[at:at + size_bytes], dtype=buffer.dtype).view(shape)
                # Through .data, because a graph that is still needed may hold the buffer.
                if 0 not in buffer.stride():
                    buffer.data.copy_(value)
            at += size_bytes
