"""Hashes of tensors that notice accidents. They are no defence against an adversary."""
from __future__ import annotations

import ctypes
import functools
import math
import zlib
from collections.abc import Sequence

import torch

MASK = (1 << 64) - 1
CHUNK_ELEMENTS = 1 << 17
SAMPLE_ELEMENTS = 256
GLANCE_BYTES = 256
INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def _bits(tensor: torch.Tensor) -> torch.Tensor:
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    return tensor.view(INTEGERS[tensor.element_size()])


@functools.lru_cache(maxsize=64)
def _weights(dim: int, first: int, count: int, device: torch.device) -> torch.Tensor:
    """An odd pseudo-random number for each index. Products of int64 wrap around."""
    x = torch.arange(first + 1, first + count + 1, device=device) + (dim << 48)
    for factor in (0x5851F42D4C957F2D, 0x2545F4914F6CDD1D, 0x369DEA0F31A53F85):
        x *= factor
        x ^= x >> 29
    return x | 1


def _weighted_sum(bits: torch.Tensor, first: tuple[int, ...]) -> int:
    if bits.numel() > CHUNK_ELEMENTS:
        dim = next(dim for dim, n in enumerate(bits.shape) if n > 1)
        rows = max(1, CHUNK_ELEMENTS * bits.shape[dim] // bits.numel())
        return sum(_weighted_sum(part, (*first[:dim], first[dim] + i * rows, *first[dim + 1:]))
                   for i, part in enumerate(bits.split(rows, dim)))
    x = bits ^ (bits >> 32) ^ (bits & -(1 << 63)) if bits.dtype == torch.int64 else bits.long()
    for dim in reversed(range(x.dim())):
        x = x.mul_(_weights(dim, first[dim], x.shape[dim], x.device)).sum(dim)
    return int(x)


def box_hash(tensor: torch.Tensor, first: tuple[int, ...]) -> int:
    """Of the box that begins at `first`. The hashes of a tensor's boxes add up to its own."""
    if tensor.numel() == 0:
        return 0
    return _weighted_sum(_bits(tensor), (*first, 0)) & MASK


def quick_hash(tensor: torch.Tensor) -> int:
    """As fast as memory can be read, and blind to the order of the elements."""
    bits = _bits(tensor)
    if (bits.is_contiguous() and bits.nbytes % 8 == 0
            and bits.storage_offset() * bits.element_size() % 8 == 0):
        bits = bits.view(-1).view(torch.int64)
    return int(bits.sum())


def glance(tensors: Sequence[torch.Tensor]) -> int:
    """Of a few bytes in the middle of each."""
    value = 0
    others: dict[torch.device, list[torch.Tensor]] = {}     # to wait for a GPU only once
    for tensor in tensors:
        if tensor.is_cpu and tensor.is_contiguous():
            count = min(tensor.nbytes, GLANCE_BYTES)
            middle = ctypes.string_at(tensor.data_ptr() + (tensor.nbytes - count) // 2, count)
            value = zlib.crc32(middle, value)
        else:
            others.setdefault(tensor.device, []).append(sample(tensor).reshape(-1))
    return value + sum(int(torch.cat(parts).sum()) for parts in others.values())


def sample(tensor: torch.Tensor) -> torch.Tensor:
    """A view of the bits of some elements from all over a tensor."""
    bits = _bits(tensor)
    if bits.is_contiguous():
        return bits.view(-1)[::bits.numel() // SAMPLE_ELEMENTS | 1]
    each = max(2, round(SAMPLE_ELEMENTS ** (1 / bits.dim())))
    return bits[tuple(slice(None, None, n // each | 1) for n in bits.shape)]


def sum_of_squares(tensor: torch.Tensor) -> float:
    if tensor.numel() > CHUNK_ELEMENTS:
        dim = next(dim for dim, n in enumerate(tensor.shape) if n > 1)
        rows = max(1, CHUNK_ELEMENTS * tensor.shape[dim] // tensor.numel())
        return math.fsum(map(sum_of_squares, tensor.split(rows, dim)))
    wide = (tensor.abs() if tensor.is_complex() else tensor).double().reshape(-1)
    return float(wide.dot(wide))
