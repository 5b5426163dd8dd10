"""Tensors as bytes on the host, and several of them in one message."""
from __future__ import annotations

import ctypes
import struct

import torch

from . import spares

EVERYONE = -1
_COUNT, _ENTRY = struct.Struct("<q"), struct.Struct("<qqq")

Parcels = dict[tuple[int, int], torch.Tensor]      # bytes by sender and receiver, as group ranks


def new_bytes(count: int) -> torch.Tensor:
    if count >= spares.SMALLEST_BYTES:      # the storage holds the object that it was made from
        return torch.frombuffer(spares.lend(count), dtype=torch.uint8)
    return torch.empty(count, dtype=torch.uint8, device="cpu")


def as_bytes(flat: torch.Tensor) -> torch.Tensor:
    if flat.stride() == (1,):
        return flat.view(torch.uint8)
    # A contiguous tensor of one element may have any stride, which view() refuses.
    return flat.as_strided((flat.numel(),), (1,)).view(torch.uint8)


def as_type(data: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    if data.numel() == 0:
        return data.new_empty(0, dtype=dtype)
    return (data.clone() if data.storage_offset() % dtype.itemsize else data).view(dtype)


def memory_of(data: torch.Tensor) -> memoryview:
    """Returns a view of the bytes, valid while the tensor lives. NumPy need not be installed."""
    if data.numel() == 0:
        return memoryview(b"")
    return memoryview((ctypes.c_ubyte * data.numel()).from_address(data.data_ptr())).cast("B")


def from_bytes(body: bytes | bytearray, dtype: torch.dtype = torch.uint8) -> torch.Tensor:
    if not body:
        return as_type(new_bytes(0), dtype)
    return torch.frombuffer(bytearray(body) if isinstance(body, bytes) else body, dtype=dtype)


def to_bytes(data: torch.Tensor) -> bytes:
    assert data.is_cpu and data.is_contiguous()
    return ctypes.string_at(data.data_ptr(), data.nbytes)


def joined(parts: list[torch.Tensor]) -> torch.Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def pack(parcels: Parcels) -> torch.Tensor:
    """Joins parcels into one message: the count; sender, receiver and size of each; their bytes."""
    table = b"".join(_ENTRY.pack(*ends, data.numel()) for ends, data in parcels.items())
    parts = [from_bytes(_COUNT.pack(len(parcels)) + table), *parcels.values()]
    return torch.cat(parts, out=new_bytes(sum(part.numel() for part in parts)))


def unpack(packed: torch.Tensor) -> Parcels:
    memory, damaged = memory_of(packed), ValueError("a message of another rank is damaged")
    count = _COUNT.unpack_from(memory)[0] if len(memory) >= _COUNT.size else -1
    at = _COUNT.size + count * _ENTRY.size
    if count < 0 or at > len(memory):
        raise damaged
    parcels = {}
    for sender, receiver, size in _ENTRY.iter_unpack(memory[_COUNT.size:at]):
        if not 0 <= size <= len(memory) - at:
            raise damaged
        parcels[sender, receiver] = packed[at:at + size]
        at += size
    if at != len(memory) or len(parcels) != count:
        raise damaged
    return parcels
