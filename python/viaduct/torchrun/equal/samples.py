"""Takes a few elements of weights and gradients, without a wait for a GPU. Not run on a GPU.

A hash would not do, because other hardware may round the optimizer's step differently. Only the
size of a difference distinguishes rounding from another learning rate.
"""
from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Any

import torch

from ...common.tensors import devices
from ...common.tensors.likeness import is_real
from ...common.tensors.local_shards import box_of, local
from .probes import Probe

TENSORS, ELEMENTS = 16, 8   # of one probe, and about so many of each tensor


def label(value: object) -> str:
    return f"{zlib.crc32(repr(value).encode()):08x}"


def choose(tensors: Sequence[torch.Tensor], number: int) -> list[torch.Tensor]:
    """Takes neighbours, which include whole layers. Each probe takes other ones."""
    first = int(label(number), 16)
    some = [tensors[(first + i) % len(tensors)] for i in range(min(TENSORS, len(tensors)))]
    return [each for each in some if each.device == some[0].device and is_real(each)]


class Samples:
    """Samples of tensors for a probe. Raises RuntimeError or ValueError if they cannot be read."""

    @torch.no_grad()
    def __init__(self, probe: Probe, weights: Sequence[torch.Tensor],
                 gradients: Sequence[torch.Tensor] = ()) -> None:
        self._probe, self._weight_count = probe, 0
        self._values: torch.Tensor | None = None
        self._copied: Any = None
        if not weights or (weights[0].is_cuda and torch.cuda.is_current_stream_capturing()):
            return
        parts = [local(each) for each in (*weights, *gradients)]
        if not all(part.untyped_storage().nbytes() for part in parts):      # FSDP frees them so
            return
        rows = [part.reshape(-1)[::part.numel() // ELEMENTS | 1].float() for part in parts]
        self._probe = probe._replace(part=label([box_of(each) for each in weights]),
                                     epsilon=max(torch.finfo(each.dtype).eps for each in parts))
        self._weight_count = sum(map(len, rows[:len(weights)]))
        self._values = row = torch.cat(rows)
        if devices.is_gpu(row.device):
            self._values = devices.pinned_like(row).copy_(row, non_blocking=True)
            self._copied = devices.module_of(row.device).current_stream(row.device).record_event()

    def is_ready(self) -> bool:
        if self._copied is None:
            return True
        is_capturing = torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()
        return not is_capturing and bool(self._copied.query())

    def probe(self) -> Probe:
        values = [] if self._values is None else self._values.tolist()
        return self._probe._replace(weights=values[:self._weight_count],
                                    gradients=values[self._weight_count:])
