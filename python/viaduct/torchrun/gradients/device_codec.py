"""The codes of codec.py, made and read on a GPU, many pieces at once. Not run on a GPU."""
from __future__ import annotations

import itertools
from collections.abc import Sequence

import torch

from ...common.tensors import codecs, devices
from ..group.running.tensors import on_host
from ..group.transport.parcels import from_bytes

WORD_BYTES = 4
NORM_MAX = 1e38     # below it, no sum of a span overflows in any order


class Spans:
    """Encodes and decodes the spans of neighbouring pieces.

    On the GPU, zeros behind each span fill its last group. Both methods return None for plain
    values, which are rare and take the way over the CPU.
    """

    def __init__(self, codec: str, pieces: Sequence[Sequence[int]]) -> None:
        """Lays out the spans. pieces: the elements of each span of each piece."""
        self._codec, self._pieces = codec, pieces
        self._counts = list(itertools.chain(*pieces))
        self._padded = [size for count in self._counts
                        for size in (count, -count % codecs.ALIGN_ELEMENTS)]

    def _places(self, code: torch.Tensor) -> list[torch.Tensor]:
        firsts = [0, *itertools.accumulate(self._padded)][::2]
        return [code.narrow(0, codecs.size_bytes(self._codec, first),
                            codecs.size_bytes(self._codec, count))
                for first, count in zip(firsts, self._counts)]

    def encode(self, values: torch.Tensor) -> list[torch.Tensor] | None:
        zeros = values.new_zeros(codecs.ALIGN_ELEMENTS)
        flat = torch.cat([part for span, gap in zip(values.split(self._counts), self._padded[1::2])
                          for part in (span, zeros[:gap]) if len(part)]).float()
        if not on_host(torch.linalg.vector_norm(flat, 1)) < NORM_MAX:
            return None
        places = iter(self._places(on_host(codecs.encode(self._codec, flat))))
        return [torch.cat([part for count, body in zip(counts, places) for part in (
            _head(count), body, body.new_zeros(-len(body) % WORD_BYTES))])
            for counts in self._pieces]

    def decode(self, codes: Sequence[torch.Tensor], device: torch.device) -> torch.Tensor | None:
        whole = devices.pinned_like(torch.empty(codecs.size_bytes(self._codec, sum(self._padded)),
                                                dtype=torch.uint8, device="meta"))
        places = iter(self._places(whole))
        for counts, code in zip(self._pieces, codes):
            at = 0
            for count, place in zip(counts, places):
                end = at + WORD_BYTES + len(place)
                if end > len(code) or not torch.equal(code[at:at + WORD_BYTES], _head(count)):
                    return None
                place.copy_(code[at + WORD_BYTES:end])
                at = end + -end % WORD_BYTES
            if at != len(code):
                return None
        return torch.cat(codecs.decode(self._codec, whole.to(device)).split(self._padded)[::2])


def _head(count: int) -> torch.Tensor:
    return from_bytes(count.to_bytes(WORD_BYTES, "little"))
