"""Hashes of tensors that notice accidents. They are no defence against an adversary."""
from __future__ import annotations

import ctypes
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

try:
    import numpy
    HAS_NUMPY = True
except ImportError:     # PyTorch runs without it
    HAS_NUMPY = False

MASK = (1 << 64) - 1
CHUNK_ELEMENTS = 1 << 17        # for a CPU's cache
ROWS_CHUNK_ELEMENTS = 1 << 21   # of _row_sums, which copies nothing
GPU_CHUNK_ELEMENTS = 1 << 24    # 128 MiB as int64 or float64
STACKED_ELEMENTS, OPEN_ELEMENTS = 1 << 14, 1 << 20      # see _GpuSums: of one tensor, and of all
SAMPLE_ELEMENTS = 256
INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
Index = tuple[int, ...]
Weights = Callable[[int, int, int, torch.device], torch.Tensor]
Pending = list[tuple[Sequence[list[Any]], torch.Tensor]]    # a list for each element on a GPU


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


def _is_usual(tensor: torch.Tensor) -> bool:
    return (tensor.element_size() < 8 and tensor.dim() > 1
            and 16 <= tensor.shape[-1] <= CHUNK_ELEMENTS)


def _suits_numpy(bits: torch.Tensor) -> bool:
    return (HAS_NUMPY and bits.is_cpu and type(bits) is torch.Tensor and bits.is_contiguous()
            and _is_usual(bits))


def _array(bits: torch.Tensor) -> Any:
    """After Tensor.numpy(), FSDP could no longer resize the storage."""
    memory = (ctypes.c_char * bits.nbytes).from_address(bits.data_ptr())
    return numpy.frombuffer(memoryview(memory), str(bits.dtype).removeprefix("torch."))


def _row_sums(bits: torch.Tensor, weights: torch.Tensor) -> torch.Tensor:
    """In one pass. PyTorch needs three on a CPU, while all sites may wait."""
    sums = weights.new_empty(bits.shape[:-1])
    numpy.einsum("ij,j", _array(bits).reshape(-1, len(weights)), _array(weights), out=_array(sums))
    return sums


def _chunk_elements(tensor: torch.Tensor) -> int:
    if tensor.is_cpu:
        return CHUNK_ELEMENTS
    # Other tensors need several temporaries of a chunk's size at once.
    return GPU_CHUNK_ELEMENTS if _is_usual(tensor) else GPU_CHUNK_ELEMENTS // 4


def _chunks(tensor: torch.Tensor, first: Index, most: int) -> Iterator[tuple[torch.Tensor, Index]]:
    if tensor.numel() > most:
        dim = next(dim for dim, n in enumerate(tensor.shape) if n > 1)
        rows = max(1, most * tensor.shape[dim] // tensor.numel())
        for i, part in enumerate(tensor.split(rows, dim)):
            yield from _chunks(part, (*first[:dim], first[dim] + i * rows, *first[dim + 1:]), most)
    elif tensor.numel():
        yield tensor, first


def _bit_chunks(tensor: torch.Tensor, first: Index) -> Iterator[tuple[torch.Tensor, Index]]:
    bits = _bits(tensor)
    most = ROWS_CHUNK_ELEMENTS if _suits_numpy(bits) else _chunk_elements(tensor)
    return _chunks(bits, (*first, 0), most)


def _sum_last(x: torch.Tensor, dim: int, first: Index, cached: Weights,
              is_bits: bool) -> torch.Tensor:
    """Weighted, over the last dimension, which is `dim` of the box. Overwrites all but bits."""
    count, bits = x.shape[-1], x if is_bits else None
    if is_bits and _suits_numpy(x):
        return _row_sums(x, cached(dim, first[dim], count, x.device))
    if is_bits and (x.is_cpu or x.dtype == torch.int64):    # a GPU widens inside the product
        x = _wide(x)
    weights = (cached if count <= CHUNK_ELEMENTS else _weights)(dim, first[dim], count, x.device)
    return (x * weights if x is bits else x.mul_(weights)).sum(-1)


def _wide(bits: torch.Tensor) -> torch.Tensor:
    return bits ^ (bits >> 32) ^ (bits & -(1 << 63)) if bits.dtype == torch.int64 else bits.long()


def _weighted_sum(x: torch.Tensor, dims: int, first: Index, cached: Weights,
                  is_bits: bool) -> torch.Tensor:
    """Over the last `dims` dimensions."""
    for dim in reversed(range(dims)):
        x, is_bits = _sum_last(x, dim, first, cached, is_bits), False
    return _wide(x) if is_bits else x


class _GpuSums:
    """Layers repeat. So small tensors, and the rows' sums of large ones, share their kernels."""

    def __init__(self) -> None:
        # For one call only: the next may have another stream, and the script needs the memory.
        self._weights = functools.lru_cache(maxsize=32)(_weights)
        self._open: dict[tuple[Any, ...], list[tuple[list[int], torch.Tensor]]] = {}
        self._elements = 0
        self._done: Pending = []

    def add(self, into: list[int], x: torch.Tensor, first: Index) -> None:
        is_bits = True
        while x.numel() > STACKED_ELEMENTS:
            x, is_bits = _sum_last(x, x.dim() - 1, first, self._weights, is_bits), False
        key = first[:x.dim()], is_bits, x.shape, x.dtype, x.device
        self._open.setdefault(key, []).append((into, x))
        self._elements += x.numel()
        if self._elements > OPEN_ELEMENTS:
            self.finish()

    def finish(self) -> Pending:
        for (first, is_bits, *_), alike in self._open.items():
            lists, parts = zip(*alike)
            stack = torch.stack(parts) if len(parts) > 1 else parts[0].unsqueeze(0)
            self._done.append(
                (lists, _weighted_sum(stack, len(first), first, self._weights, is_bits)))
        self._open, self._elements = {}, 0
        return self._done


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
    words: list[list[int]] = [[] for _ in boxes]
    sums: list[list[float]] = [[] for _ in boxes]
    pending: Pending = []
    on_gpus = _GpuSums()
    for i, (tensor, first) in enumerate(boxes):
        for chunk, at in _bit_chunks(tensor, first) if hashes else ():
            if chunk.is_cpu:
                words[i].append(int(_weighted_sum(chunk, chunk.dim(), at, _cpu_weights, True)))
            else:
                on_gpus.add(words[i], chunk, at)
        for chunk, _ in _chunks(tensor, first, _chunk_elements(tensor)) if squares else ():
            if chunk.is_cpu:
                sums[i].append(_squares(chunk).item())
            else:
                pending.append(([sums[i]], _squares(chunk).view(1)))
    pending += on_gpus.finish()
    for (lists, values), bits in zip(pending, _on_host([_bits(values) for _, values in pending])):
        for into, value in zip(lists, bits.view(values.dtype).tolist()):
            into.append(value)
    return [(sum(some) & MASK, math.fsum(parts)) for some, parts in zip(words, sums)]


def box_hashes(boxes: Sequence[tuple[torch.Tensor, Index]]) -> list[int]:
    return [value for value, _ in measure(boxes, squares=False)] if boxes else []


def box_hash(tensor: torch.Tensor, first: Index) -> int:
    return box_hashes([(tensor, first)])[0]


def sum_of_squares(tensor: torch.Tensor) -> float:
    return measure([(tensor, (0,) * tensor.dim())], hashes=False)[0][1]


def word_sum(tensor: torch.Tensor) -> torch.Tensor:
    """Of all bits of a tensor, on its device and mostly in one kernel. It is blind to order."""
    if not tensor.is_contiguous(memory_format=torch.channels_last):
        tensor = tensor.contiguous()
    bits = _bits(tensor.as_strided((tensor.numel(),), (1,)))
    if bits.nbytes % 8 == 0 and bits.storage_offset() * bits.element_size() % 8 == 0:
        bits = bits.view(torch.int64)
    return bits.sum()


def sample(tensor: torch.Tensor) -> torch.Tensor:
    """A view of the bits of some elements from all over a tensor."""
    bits = _bits(tensor)
    if bits.is_contiguous():
        return bits.view(-1)[::bits.numel() // SAMPLE_ELEMENTS | 1]
    each = max(2, round(SAMPLE_ELEMENTS ** (1 / bits.dim())))
    return bits[tuple(slice(None, None, n // each | 1) for n in bits.shape)]


def bytes_of(tensor: torch.Tensor) -> bytes:
    """Returns its elements in row-major order. NumPy may be missing, and lacks bfloat16."""
    plain = tensor.detach().cpu().contiguous()
    return ctypes.string_at(plain.data_ptr(), plain.nbytes) if plain.nbytes else b""
