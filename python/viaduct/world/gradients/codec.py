"""bf16, int8 and int4 of base/encoding.h, for tensors that lie one after the other in a flat one.

A code is a list of spans: a count of elements (int32, little-endian), and their bytes. Each tensor
begins a span, or a small gradient would share its scale with a large one. A negative count marks
plain values: a span that is not finite travels so, because the encoding has only NaN for it.
ps/mail_sums.c reads and writes such codes too.
"""
from __future__ import annotations

import bisect
import ctypes as c
import functools
import itertools
import math
from collections.abc import Iterable, Sequence
from typing import Any

import torch

from ... import library
from .device_codec import Spans

ENCODINGS = {"int8": 1, "int4": 2, "bf16": 4}      # enum encoding
COUNT_BYTES = 4
MESSAGE_SPANS_MAX = 1 << 14     # their counts and scales fit into a message, beside a piece as fp32


@functools.cache
def _load() -> Any:
    loaded = library.load()
    loaded.viaduct_link_encoding_bytes.restype = c.c_uint64
    loaded.viaduct_link_encoding_bytes.argtypes = [c.c_uint32, c.c_uint64]
    for function in (loaded.viaduct_link_encoding_write, loaded.viaduct_link_encoding_read):
        function.restype = None
        function.argtypes = [c.c_uint32, c.c_void_p, c.c_uint64, c.c_void_p]
    return loaded


def widened(dtype: torch.dtype) -> torch.dtype:
    return torch.promote_types(dtype, torch.float32)


class Rounding:
    """An observers.Codec. `sizes` are the elements of each tensor."""

    def __init__(self, name: str, sizes: Iterable[int] = ()) -> None:
        self.name, self._encoding = name, ENCODINGS[name]
        self._ends = list(itertools.accumulate(sizes))

    @property
    def encoding(self) -> int | None:
        return self._encoding if len(self._ends) <= MESSAGE_SPANS_MAX else None

    def after(self, first: int) -> Rounding:
        rest = Rounding(self.name)
        rest._ends = [end - first for end in self._ends if end > first]
        return rest

    def _counts(self, first: int, end: int) -> list[int]:
        """Of the spans of a piece."""
        edges = [first, *self._ends[bisect.bisect_right(self._ends, first):
                                    bisect.bisect_left(self._ends, end)], end]
        return [high - low for low, high in zip(edges, edges[1:]) if high > low]

    def _spans(self, firsts: range) -> Spans:
        return Spans(self.name, [self._counts(first, min(first + firsts.step, firsts.stop))
                                 for first in firsts])

    def encode_pieces(self, row: torch.Tensor, firsts: range) -> list[torch.Tensor]:
        values = row[firsts.start:firsts.stop]
        return self._spans(firsts).encode(values) or list(map(
            self.encode, values.cpu().split(firsts.step), firsts))

    def decode_pieces(self, codes: Sequence[torch.Tensor], row: torch.Tensor,
                      firsts: range) -> torch.Tensor:
        values = self._spans(firsts).decode(codes, row.device)
        if values is None:
            values = torch.cat(list(map(self.decode, codes,
                                        row[firsts.start:firsts.stop].split(firsts.step))))
        return values.to(row.device, widened(row.dtype))

    def encode(self, piece: torch.Tensor, first: int) -> torch.Tensor:
        parts = [piece.new_empty(0, dtype=torch.uint8)]
        for span in piece.contiguous().split(self._counts(first, first + piece.numel())):
            count, values = span.numel(), span.float()
            if math.isfinite(values.sum()):
                code = piece.new_empty(self._bytes(count), dtype=torch.uint8)
                _load().viaduct_link_encoding_write(self._encoding, values.data_ptr(), count,
                                                    code.data_ptr())
            else:
                count, code = -count, span.to(widened(span.dtype)).view(torch.uint8)
            parts += [piece.new_tensor([count], dtype=torch.int32).view(torch.uint8), code]
        return torch.cat(parts)

    def decode(self, code: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
        """Raises ValueError for a code that does not fit `like`."""
        code, wide = code.contiguous(), widened(like.dtype)
        values = code.new_zeros(like.numel(), dtype=torch.float32)
        plain, at, done = [], 0, 0
        while at + COUNT_BYTES <= code.numel():
            count = int.from_bytes(c.string_at(code.data_ptr() + at, COUNT_BYTES), "little",
                                   signed=True)
            begin = at + COUNT_BYTES
            end = begin + (self._bytes(count) if count > 0 else -count * wide.itemsize)
            if not 0 < abs(count) <= like.numel() - done or end > code.numel():
                break
            if count > 0:
                _load().viaduct_link_encoding_read(self._encoding, code.data_ptr() + begin, count,
                                                   values[done:].data_ptr())
            else:
                plain.append((done, code[begin:end].clone().view(wide)))
            at, done = end, done + abs(count)
        if (at, done) != (code.numel(), like.numel()):
            raise ValueError(f"viaduct: a site has sent no {self.name} code of {like.numel()} "
                             "elements. Use one version of Viaduct at all sites.")
        values = values.to(wide)
        for first, span in plain:
            values[first:first + span.numel()] = span
        return values

    def _bytes(self, elements: int) -> int:
        return int(_load().viaduct_link_encoding_bytes(self._encoding, elements))


def rounding(name: str, sizes: Iterable[int] = ()) -> Rounding | None:
    """For the word of sync.between.codec."""
    return None if name == "none" else Rounding(name, sizes)
