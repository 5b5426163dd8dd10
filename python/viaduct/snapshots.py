"""Snapshots of a lane between two local steps, so that a restarted process continues its round.

A snapshot is a pickle without the tensors' data, followed by these data. The library keeps it in
shared memory that only this user can write, and it never leaves the host.
"""
from __future__ import annotations

import io
import pickle
import warnings
from typing import Any, Callable, Dict, List, Tuple

import torch

from . import library, parallel

ALIGN_BYTES = 16        # of each tensor; also the size of the pickle's length
ANY = 2**32 - 1


def _bytes(data: bytes) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=torch.uint8)


class _Writer(pickle.Pickler):
    def __init__(self, meshes: List[Any]) -> None:
        self.text = io.BytesIO()
        super().__init__(self.text, protocol=4)
        self.data: List[torch.Tensor] = []
        self._meshes, self._size = meshes, 0
        self._seen: Dict[int, Tuple[torch.Tensor, Any]] = {}

    def persistent_id(self, thing: Any) -> Any:
        if not isinstance(thing, torch.Tensor) or thing.layout != torch.strided:
            return None
        if id(thing) not in self._seen:
            self._seen[id(thing)] = thing, self._describe(thing)
        return self._seen[id(thing)][1]

    def _describe(self, tensor: Any) -> Any:
        own, spread = parallel.local(tensor.detach()), None
        if type(own) is not torch.Tensor:
            raise TypeError(f"it contains a {type(own).__name__}")
        if hasattr(tensor, "placements"):
            spread = (self._meshes.index(tensor.device_mesh), tensor.placements, tensor.shape,
                      tensor.stride())
        at, size = self._size, own.numel() * own.element_size()
        gap = ALIGN_BYTES - size % ALIGN_BYTES
        self.data += [own.cpu().contiguous(), _bytes(bytes(gap))]
        self._size += size + gap
        strides = torch.empty_like(own, device="meta").stride()
        return at, size, own.dtype, own.shape, strides, own.device.type, spread


class _Reader(pickle.Unpickler):
    def __init__(self, data: torch.Tensor, meshes: List[Any], devices: Dict[str, Any]) -> None:
        end = ALIGN_BYTES + int.from_bytes(bytes(data[:ALIGN_BYTES].tolist()), "little")
        super().__init__(io.BytesIO(bytes(data[ALIGN_BYTES:end].tolist())))
        self._data, self._meshes, self._devices = data[end:], meshes, devices
        self._made: Dict[int, torch.Tensor] = {}

    def persistent_load(self, described: Any) -> torch.Tensor:
        at, size, dtype, shape, strides, device, spread = described
        if at not in self._made:
            tensor = torch.empty_strided(shape, strides, dtype=dtype,
                                         device=self._devices.get(device, device))
            if size:
                tensor.copy_(self._data[at:at + size].view(dtype).view(shape))
            if spread:
                try:
                    from torch.distributed.tensor import DTensor
                except ImportError:     # torch 2.4
                    from torch.distributed._tensor import DTensor
                tensor = DTensor.from_local(tensor, self._meshes[spread[0]], spread[1],
                                            shape=spread[2], stride=spread[3])
            self._made[at] = tensor
        return self._made[at]


def _buffers(tensors: List[torch.Tensor]) -> List[Tuple[int, int]]:
    return [(t.data_ptr(), t.numel() * t.element_size()) for t in tensors]


class Snapshots:
    """Ranks that hold one model together make each call together, and get the same steps."""

    def __init__(self, rank: library.Rank, params: List[Any]) -> None:
        self._rank, self._works = rank, True
        self._meshes = list(dict.fromkeys(p.device_mesh for p in params
                                          if hasattr(p, "placements")))
        self._devices = {p.device.type: p.device for p in params}

    def after_step(self, lane: int, steps: int, state: Callable[[], Any]) -> None:
        """Saves state() if a snapshot is due. steps: that the lane has made in this round."""
        if not parallel.minimum(self._rank.snapshot_due(lane, steps) and self._works):
            return
        writer = _Writer(self._meshes)
        try:
            writer.dump(state())
        except Exception as why:        # a snapshot only saves time: training continues
            self._works = False
            warnings.warn(f"viaduct: cannot take a snapshot of the optimizer ({why}). A restarted "
                          "process will repeat its whole round.")
            return
        text = writer.text.getvalue()
        text += bytes(-len(text) % ALIGN_BYTES)
        parts = [_bytes(len(text).to_bytes(ALIGN_BYTES, "little") + text), *writer.data]
        self._rank.snapshot_save(lane, steps, _buffers(parts))

    def load(self, lane: int) -> Tuple[int, Any]:
        """Steps and state of the lane's newest snapshot in this round, or (0, None)."""
        steps = parallel.minimum(self._rank.snapshot_find(lane, ANY)[0])
        if steps:
            data = torch.empty(self._rank.snapshot_find(lane, steps)[1], dtype=torch.uint8,
                               device="cpu")
            if parallel.minimum(self._rank.snapshot_load(lane, steps, _buffers([data]))):
                return steps, _Reader(data, self._meshes, self._devices).load()
        self._rank.snapshot_load(lane, 0, [])
        return 0, None
