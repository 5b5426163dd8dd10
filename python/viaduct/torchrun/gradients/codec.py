"""bf16, int8 and int4 of encoding.h, for tensors that lie one after the other in a flat one.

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
COUNT_BYTES, _Count = 4, c.c_int32.__ctype_le__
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


@functools.lru_cache(MESSAGE_SPANS_MAX)
def _encoded_bytes(encoding: int, elements: int) -> int:
    return int(_load().viaduct_link_encoding_bytes(encoding, elements))


def widened(dtype: torch.dtype) -> torch.dtype:
    return torch.promote_types(dtype, torch.float32)


class Rounding:
    """Implements observers.Codec with these encodings. `sizes` are the elements of each tensor."""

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
        """Returns the elements of each span of a piece."""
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
        """Returns the code of a piece.

        A model may have thousands of small tensors, so a finite span costs no call of torch.
        """
        counts, values = self._counts(first, first + piece.numel()), piece.contiguous().float()
        wide = piece.contiguous() if piece.element_size() > 4 else values
        if not math.isfinite(values.sum()):
            counts = [len(span) if math.isfinite(span.sum()) else -len(span)
                      for span in values.split(counts)]
        sizes = [self._bytes(count, wide.dtype) for count in counts]
        code = piece.new_empty(sum(sizes) + COUNT_BYTES * len(sizes), dtype=torch.uint8)
        write, address, done = _load().viaduct_link_encoding_write, code.data_ptr(), 0
        for count, size_bytes in zip(counts, sizes):
            _Count.from_address(address).value = count
            address += COUNT_BYTES
            if count > 0:
                write(self._encoding, values.data_ptr() + 4 * done, count, address)
            else:
                c.memmove(address, wide.data_ptr() + wide.element_size() * done, size_bytes)
            address, done = address + size_bytes, done + abs(count)
        return code

    def decode(self, code: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
        """Returns the values of a code, and raises ValueError if it does not fit `like`."""
        code, wide = code.contiguous(), widened(like.dtype)
        values = code.new_zeros(like.numel(), dtype=torch.float32)
        read, source = _load().viaduct_link_encoding_read, code.data_ptr()
        target, code_bytes, elements = values.data_ptr(), code.numel(), like.numel()
        plain, at, done = [], 0, 0
        while (begin := at + COUNT_BYTES) <= code_bytes:
            count = _Count.from_address(source + at).value
            end = begin + self._bytes(count, wide)
            if not 0 < abs(count) <= elements - done or end > code_bytes:
                break
            if count > 0:
                read(self._encoding, source + begin, count, target + 4 * done)
            else:
                plain.append((done, code[begin:end].clone().view(wide)))
            at, done = end, done + abs(count)
        if (at, done) != (code_bytes, elements):
            raise ValueError(f"viaduct: a site has sent no {self.name} code of {like.numel()} "
                             "elements. Use one version of Viaduct at all sites.")
        values = values.to(wide)
        for first, span in plain:
            values[first:first + span.numel()] = span
        return values

    def _bytes(self, count: int, wide: torch.dtype) -> int:
        """Returns the bytes of the span with that count."""
        return _encoded_bytes(self._encoding, count) if count > 0 else -count * wide.itemsize


def rounding(name: str, sizes: Iterable[int] = ()) -> Rounding | None:
    """Returns the codec that sync.between.codec names, or None for `none`."""
    return None if name == "none" else Rounding(name, sizes)
