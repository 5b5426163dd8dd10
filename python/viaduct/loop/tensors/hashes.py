"""Hashes of tensors that notice accidents. They are no defence against an adversary."""
from __future__ import annotations

import ctypes
import functools
import math
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

MASK = (1 << 64) - 1
CHUNK_ELEMENTS = 1 << 17        # for a CPU's cache
GPU_CHUNK_ELEMENTS = 1 << 24    # 128 MiB as int64 or float64
SAMPLE_ELEMENTS = 256
GLANCE_BYTES = 256
INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
Index = tuple[int, ...]
Weights = Callable[[int, int, int, torch.device], torch.Tensor]


def _bits(tensor: torch.Tensor) -> torch.Tensor:
    if tensor.is_complex():
        tensor = torch.view_as_real(tensor.resolve_conj())
    return tensor.view(INTEGERS[tensor.element_size()])


def _weights(dim: int, first: int, count: int, device: torch.device) -> torch.Tensor:
    """An odd pseudo-random number for each index. Products of int64 wrap around."""
    x = torch.arange(first + 1, first + count + 1, device=device) + (dim << 48)
    for factor in (0x5851F42D4C957F2D, 0x2545F4914F6CDD1D, 0x369DEA0F31A53F85):
        x *= factor
        x ^= x >> 29
    return x | 1


_cpu_weights = functools.lru_cache(maxsize=64)(_weights)


def _chunk_elements(tensor: torch.Tensor) -> int:
    if tensor.is_cpu:
        return CHUNK_ELEMENTS
    # Other tensors need several temporaries of a chunk's size at once.
    is_usual = (tensor.element_size() < 8 and tensor.dim() > 1
                and 16 <= tensor.shape[-1] <= CHUNK_ELEMENTS)
    return GPU_CHUNK_ELEMENTS if is_usual else GPU_CHUNK_ELEMENTS // 4


def _chunks(tensor: torch.Tensor, first: Index, most: int) -> Iterator[tuple[torch.Tensor, Index]]:
    if tensor.numel() > most:
        dim = next(dim for dim, n in enumerate(tensor.shape) if n > 1)
        rows = max(1, most * tensor.shape[dim] // tensor.numel())
        for i, part in enumerate(tensor.split(rows, dim)):
            yield from _chunks(part, (*first[:dim], first[dim] + i * rows, *first[dim + 1:]), most)
    elif tensor.numel():
        yield tensor, first


def _weighted_sum(bits: torch.Tensor, first: Index, cached: Weights) -> torch.Tensor:
    x = bits
    if bits.dtype == torch.int64:
        x = bits ^ (bits >> 32) ^ (bits & -(1 << 63))
    elif bits.is_cpu or not bits.dim():     # a GPU widens inside the product's kernel
        x = bits.long()
    for dim in reversed(range(x.dim())):
        count = x.shape[dim]
        make = cached if count <= CHUNK_ELEMENTS else _weights
        weights = make(dim, first[dim], count, x.device)
        x = (x * weights if x is bits else x.mul_(weights)).sum(dim)
    return x


def _squares(chunk: torch.Tensor) -> torch.Tensor:
    wide = (chunk.abs() if chunk.is_complex() else chunk).to(
        torch.float64, memory_format=torch.contiguous_format).reshape(-1)
    return wide.dot(wide)


def _on_host(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """Small tensors, with one copy and one wait for each GPU and type."""
    found = list(tensors)
    groups: dict[tuple[torch.device, torch.dtype], list[int]] = {}
    for i, tensor in enumerate(tensors):
        if not tensor.is_cpu:
            groups.setdefault((tensor.device, tensor.dtype), []).append(i)
    for group in groups.values():
        flat = torch.cat([tensors[i].reshape(-1) for i in group]).cpu()
        for i, part in zip(group, flat.split([tensors[i].numel() for i in group])):
            found[i] = part.view(tensors[i].shape)
    return found


def measure(boxes: Sequence[tuple[torch.Tensor, Index]], hashes: bool = True,
            squares: bool = True) -> list[tuple[int, float]]:
    """The hash and the sum of squares of each box, which begins at its index. Waits once for a GPU.

    The hashes of a tensor's boxes add up to its own, and are equal on all hardware. The last bits
    of a sum of squares are not, so nothing may compare them.
    """
    # For this call only: the next may have another stream, and the script needs the memory.
    gpu_weights = functools.lru_cache(maxsize=32)(_weights)
    words: list[list[int]] = [[] for _ in boxes]
    sums: list[list[float]] = [[] for _ in boxes]
    pending: list[tuple[list[Any], torch.Tensor]] = []

    def add(into: list[Any], value: torch.Tensor) -> None:
        if value.is_cpu:
            into.append(value.item())
        else:
            pending.append((into, value))

    for i, (tensor, first) in enumerate(boxes):
        most, cached = _chunk_elements(tensor), _cpu_weights if tensor.is_cpu else gpu_weights
        for chunk, at in _chunks(_bits(tensor), (*first, 0), most) if hashes else ():
            add(words[i], _weighted_sum(chunk, at, cached))
        for chunk, _ in _chunks(tensor, first, most) if squares else ():
            add(sums[i], _squares(chunk))
    for (into, value), bits in zip(pending, _on_host([_bits(value) for _, value in pending])):
        into.append(bits.view(value.dtype).item())
    return [(sum(some) & MASK, math.fsum(parts)) for some, parts in zip(words, sums)]


def box_hashes(boxes: Sequence[tuple[torch.Tensor, Index]]) -> list[int]:
    return [value for value, _ in measure(boxes, squares=False)] if boxes else []


def box_hash(tensor: torch.Tensor, first: Index) -> int:
    return box_hashes([(tensor, first)])[0]


def sum_of_squares(tensor: torch.Tensor) -> float:
    return measure([(tensor, (0,) * tensor.dim())], hashes=False)[0][1]


def quick_hash(tensor: torch.Tensor) -> int:
    """As fast as memory can be read, and blind to the order of the elements."""
    bits = _bits(tensor)
    if (bits.is_contiguous() and bits.nbytes % 8 == 0
            and bits.storage_offset() * bits.element_size() % 8 == 0):
        bits = bits.view(-1).view(torch.int64)
    return int(bits.sum())


def glance(tensors: Sequence[torch.Tensor]) -> int:
    """Of a few bytes of each tensor, on the CPU."""
    value = 0
    for tensor in tensors:
        if tensor.is_cpu and tensor.is_contiguous():
            count = min(tensor.nbytes, GLANCE_BYTES)
            middle = ctypes.string_at(tensor.data_ptr() + (tensor.nbytes - count) // 2, count)
            value = zlib.crc32(middle, value)
        else:
            value = zlib.crc32(b"%d" % int(sample(tensor).sum()), value)
    return value


def sample(tensor: torch.Tensor) -> torch.Tensor:
    """A view of the bits of some elements from all over a tensor."""
    bits = _bits(tensor)
    if bits.is_contiguous():
        return bits.view(-1)[::bits.numel() // SAMPLE_ELEMENTS | 1]
    each = max(2, round(SAMPLE_ELEMENTS ** (1 / bits.dim())))
    return bits[tuple(slice(None, None, n // each | 1) for n in bits.shape)]


def samples(tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    """On the CPU. That of a tensor on the CPU is a view."""
    return _on_host([sample(tensor) for tensor in tensors])
