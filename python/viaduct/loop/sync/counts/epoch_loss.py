"""The mean loss of the newest epoch, where the lines of the metrics do not give it. Pure.

An epoch may end without a seal, so a line can span two epochs. All ranks therefore add up the
losses that the notes carry.
"""
from __future__ import annotations

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Optional

from ..notes import ReaderFields

# Each comes with the factor of its loss. None: it counts by its samples.
Readers = Collection[tuple[ReaderFields, Optional[float]]]


@dataclass
class EpochLoss:
    """With local steps, from the merges. Its fields are part of a seal."""

    own_sum: float = 0.0        # of this rank, in the open round
    own_weight: float = 0.0
    epoch: int | None = None
    is_whole: bool = True       # no round of the epoch is missing
    total: float = 0.0
    weight: float = 0.0

    def tell(self, epoch: int) -> list[float]:
        if self.epoch not in (None, epoch):
            self.is_whole, self.total, self.weight = True, 0.0, 0.0
        self.epoch = epoch
        told = [self.own_sum, self.own_weight]
        self.own_sum = self.own_weight = 0.0
        return told

    def hear(self, readers: Readers) -> None:
        """A round counts by its samples, as a line of the metrics does."""
        told = []
        for fields, factor in readers:
            if loss := fields.get("round_loss"):
                scale = (fields["taken"] / loss[1] or 1.0) if factor is None else factor
                told.append([scale * each for each in loss])
        if not told:
            return
        weight = sum(each[1] for each in told)
        self.is_whole &= len(told) == len(readers)      # a rank may not know its losses
        if weight and math.isfinite(mean := sum(each[0] for each in told) / weight):
            share = sum(each["taken"] for each, _ in readers) or weight
            self.total += mean * share
            self.weight += share

    @property
    def mean(self) -> float | None:
        return self.total / self.weight if self.is_whole and self.weight else None


@dataclass
class SealedLoss:
    """With synchronous steps, from the sealed ones. Its fields are part of a seal."""

    epoch: int | None = None
    is_whole: bool = True       # no seal of the epoch is missing
    differs: bool = False       # from the mean of the epoch's lines
    total: float = 0.0
    weight: float = 0.0

    def hear(self, epoch: int, readers: Readers) -> None:
        if self.epoch not in (None, epoch):
            self.is_whole, self.differs, self.total, self.weight = True, False, 0.0, 0.0
        self.epoch = epoch
        all_samples = all_total = all_weight = 0.0
        for fields, factor in readers:
            samples = fields.get("epoch_samples", fields.get("samples", 0))
            total, weight = fields.get("epoch_loss") or fields.get("loss") or (0.0, 0.0)
            self.differs |= "epoch_samples" in fields
            all_samples += samples
            if weight:
                scale = samples / weight if factor is None else factor
                all_total += scale * total
                all_weight += scale * weight
        if all_weight and math.isfinite(all_total):
            share = all_samples or all_weight
            self.total += all_total / all_weight * share
            self.weight += share

    @property
    def mean(self) -> float | None:
        return self.total / self.weight if self.is_whole and self.differs and self.weight else None


@dataclass
class LossWindow:
    """The losses of one rank since the last look for a spike. Its fields are part of a seal."""

    total: float = 0.0
    weight: float = 0.0
    count: int = 0
    not_finite: int = 0

    def add(self, total: float) -> None:
        self.total += total
        self.count += 1
        self.not_finite += not math.isfinite(total)
