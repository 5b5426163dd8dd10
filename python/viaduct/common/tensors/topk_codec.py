"""The codec top-k in torch operations, with the bits of lib/base/training/topk.c on any device.

A row is one group of topk.h, filled up with zeros. Tensors whose groups are equally wide share
their kernels. Nothing waits for the device, and nothing uses atomic sums, which drop denormals.
"""
from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.functional import pad

from .codecs import MAGNITUDE_BITS

GROUP_ELEMENTS = 4096
SIZES_BYTES, VALUE_BITS, LARGE, NEGATIVE = 8, 2, 1, 2


class _Shape(NamedTuple):
    width: int
    k: int
    low_bits: int

    @property
    def entry_bits(self) -> int:
        return VALUE_BITS + self.low_bits

    @property
    def used_bits(self) -> int:
        return self.k * (self.entry_bits + 1) + (self.width - 1 >> self.low_bits)

    @property
    def bits(self) -> int:
        return self.used_bits + -self.used_bits % 32


def _rows(tensor: Tensor) -> int:
    return -(-len(tensor) // GROUP_ELEMENTS)


def _alike(tensors: Sequence[Tensor], density: float) -> Iterator[tuple[_Shape, list[int]]]:
    widths: dict[int, list[int]] = {}
    for i, tensor in enumerate(tensors):
        widths.setdefault(-(-len(tensor) // _rows(tensor)), []).append(i)
    for width, indices in widths.items():
        shape = _Shape(width, math.ceil(density * width), 0)
        while (longer := shape._replace(low_bits=shape.low_bits + 1)).used_bits < shape.used_bits:
            shape = longer
        yield shape, indices


def encode(tensors: Sequence[Tensor], density: float) -> list[Tensor]:
    """The bytes of the code of each flat fp32 tensor."""
    codes: dict[int, Tensor] = {}
    zeros = tensors[0].new_zeros(GROUP_ELEMENTS)
    for shape, indices in _alike(tensors, density):
        rows = torch.cat([part for i in indices
                          for part in (tensors[i], zeros[:-len(tensors[i]) % shape.width])])
        code = _encode_rows(rows.view(-1, shape.width), shape)
        codes.update(zip(indices, code.split([_rows(tensors[i]) for i in indices])))
    return [codes[i].view(-1) for i in range(len(tensors))]


def add_decoded(codes: Sequence[Tensor], density: float, factor: float,
                totals: Sequence[Tensor]) -> None:
    """Only for codes that native.topk.check has accepted, or that encode() has made."""
    for shape, indices in _alike(totals, density):
        code = torch.cat([codes[i] for i in indices]).view(-1, SIZES_BYTES + shape.bits // 8)
        targets = [totals[i] for i in indices]
        parts = _decode_rows(code, shape, factor).split([_rows(each) for each in targets])
        torch._foreach_add_(targets, [part.view(-1)[:len(target)]
                                      for part, target in zip(parts, targets)])


# ---- rows ----
def _count(end: int, like: Tensor) -> Tensor:
    return torch.arange(end, dtype=like.dtype, device=like.device)


def _to_bits(numbers: Tensor, bits: int) -> Tensor:
    return (numbers.unsqueeze(2) >> _count(bits, numbers)).bitwise_and_(1).flatten(1)


def _from_bits(rows: Tensor, bits: int) -> Tensor:
    return (rows.unflatten(1, (-1, bits)) << _count(bits, rows)).sum(2, dtype=rows.dtype)


def _choose(rows: Tensor, k: int) -> Tensor:
    """Rising places, and then the width once for each zero among the k largest."""
    width = rows.shape[1]
    keys = rows.view(torch.int32).long().bitwise_and_(MAGNITUDE_BITS)
    # torch.topk breaks ties in any way, so no two keys are equal. The lower place wins.
    keys, places = keys.mul_(width).sub_(_count(width, keys)).topk(k, dim=1, sorted=False)
    return places.masked_fill_(keys <= 0, width).sort(dim=1).values


def _mean(magnitudes: Tensor, counts: Tensor) -> Tensor:
    """Of those that count in the last dimension, added in the order of mean_of in topk.c."""
    k = magnitudes.shape[-1]
    sums = pad(torch.where(counts, magnitudes, 0.0), (0, (1 << (k - 1).bit_length()) - k))
    while half := sums.shape[-1] // 2:
        sums = sums[..., :half].add_(sums[..., half:])
    return sums / counts.sum(-1, keepdim=True).clamp_(min=1)


def _encode_rows(rows: Tensor, shape: _Shape) -> Tensor:
    width, k, low_bits = shape
    places = _choose(rows, k)
    is_sent = places < width
    values = rows.gather(1, places.clamp_(max=width - 1))
    magnitudes = values.abs().double()
    is_large = (magnitudes > _mean(magnitudes, is_sent)) & is_sent
    sizes = _mean(magnitudes.unsqueeze(1), torch.stack([is_sent ^ is_large, is_large], 1)).float()
    sizes.masked_fill_(sizes.isnan(), math.nan)     # devices differ in the NaN that they compute
    entries = (places.short() << VALUE_BITS).add_(is_large)
    entries.add_(values.view(torch.int32) < 0, alpha=NEGATIVE).mul_(is_sent)
    marks = rows.new_zeros((len(rows), shape.bits - k * shape.entry_bits), dtype=torch.uint8)
    marks.scatter_(1, (places >> low_bits).add_(_count(k, places)), is_sent.view(torch.uint8))
    bits = torch.cat([_to_bits(entries, shape.entry_bits).byte(), marks], dim=1)
    return torch.cat([sizes.view(-1, 2).view(torch.uint8), _from_bits(bits, 8)], dim=1)


def _decode_rows(code: Tensor, shape: _Shape, factor: float) -> Tensor:
    width, k, low_bits = shape
    sizes = code.view(torch.float32)[:, :2] * factor
    bits = _to_bits(code[:, SIZES_BYTES:], 8)
    entries = _from_bits(bits[:, :k * shape.entry_bits].short(), shape.entry_bits).long()
    values = torch.cat([sizes, -sizes], dim=1).gather(1, entries & (LARGE | NEGATIVE))
    marks_so_far = bits[:, k * shape.entry_bits:].cumsum(1, dtype=torch.int32)
    numbers = _count(k, marks_so_far).expand(len(code), k).contiguous()
    marks = torch.searchsorted(marks_so_far, numbers, right=True)
    places = (marks.sub_(numbers) << low_bits).add_(entries >> VALUE_BITS)
    places.add_(_count(len(code), places).unsqueeze(1), alpha=width)
    spare = len(code) * width       # takes the entries that have no mark
    places.masked_fill_(numbers >= marks_so_far[:, -1:], spare)
    dense = values.new_zeros(spare + 1).scatter_(0, places.view(-1), values.view(-1))
    return dense[:spare].view(-1, width)
