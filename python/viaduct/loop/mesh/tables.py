"""Carries out the windows of batching.py: a reduce-scatter to the owners, an all-gather back.

For a sharded model that moves more bytes than an all-to-all would, but opens no new link.
"""
from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from . import nccl
from .batching import Part, Window
from .buckets import copy_all
from .reduce import Find, Scale


def _view(flat: Tensor, part: Part) -> Tensor:
    return flat.as_strided(part.piece.box.count, part.strides, flat.storage_offset() + part.offset)


def _scale(target: Tensor, source: Tensor, parts: Sequence[Part], scale: Scale) -> None:
    factors = [scale(part.piece) for part in parts]
    if len(set(factors)) == 1:
        torch.mul(source, factors[0], out=target)
        return
    for part, factor in zip(parts, factors):
        torch.mul(_view(source, part), factor, out=_view(target, part))


class Table:
    """Holds the memory for all windows of one call."""

    def __init__(self, ranks: int, width: int, device: torch.device) -> None:
        self._ranks = ranks
        self._table = torch.empty(ranks * width, dtype=torch.float32, device=device)
        self._row = self._table.new_empty(width) if ranks > 1 else self._table

    def to_owners(self, window: Window, source: Find, batch: Tensor, scale: Scale) -> None:
        """Writes the holders' mean of `source`, times the scale, into the owner's batch."""
        table, row = self._table[:self._ranks * window.width].zero_(), self._row[:window.width]
        copy_all((_view(table, part), value) for part in window.held
                 if (value := source(part.piece)) is not None)
        if self._ranks > 1:
            # Integers keep every bit of a value to which only zeros are added.
            dtype = torch.float32 if window.adds else torch.int32
            nccl.reduce_scatter(row.view(dtype), table.view(dtype))
        mine = batch[window.span]
        _scale(mine, row[:len(mine)], window.owned, lambda piece: scale(piece) / len(piece.holders))

    def to_holders(self, window: Window, batch: Tensor, target: Find, scale: Scale) -> None:
        """Writes the owner's batch, times the scale, into each holder's `target`."""
        table, row = self._table[:self._ranks * window.width], self._row[:window.width]
        mine = batch[window.span]
        _scale(row[:len(mine)], mine, window.owned, scale)
        if self._ranks > 1:
            nccl.all_gather(table, row)
        copy_all((target(part.piece), _view(table, part)) for part in window.held)
