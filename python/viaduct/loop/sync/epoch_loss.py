"""The mean loss of the newest epoch, with local steps. Pure.

The round that ends an epoch has no seal, so a line of the metrics can span two epochs. A round does
not. All ranks therefore add up the losses that the merges carry.
"""
from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass

from .notes import ReaderFields


@dataclass
class EpochLoss:
    """Its fields are part of a seal."""

    own_sum: float = 0.0        # of this rank, in the open round
    own_weight: float = 0.0
    epoch: int | None = None
    is_whole: bool = True       # no round of the epoch is missing
    total: float = 0.0
    weight: float = 0.0

    def tell(self, epoch: int, factor: float) -> list[float]:
        if self.epoch not in (None, epoch):
            self.is_whole, self.total, self.weight = True, 0.0, 0.0
        self.epoch = epoch
        told = [factor * self.own_sum, factor * self.own_weight]
        self.own_sum = self.own_weight = 0.0
        return told

    def hear(self, readers: Collection[ReaderFields]) -> None:
        """A round counts by its samples, as a line of the metrics does."""
        told = [each["round_loss"] for each in readers if "round_loss" in each]
        if not told:
            return
        weight = sum(each[1] for each in told)
        self.is_whole &= len(told) == len(readers)      # a rank may not know its losses
        if weight and math.isfinite(mean := sum(each[0] for each in told) / weight):
            share = sum(each["taken"] for each in readers) or weight
            self.total += mean * share
            self.weight += share

    @property
    def mean(self) -> float | None:
        return self.total / self.weight if self.is_whole and self.weight else None
