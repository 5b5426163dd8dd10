"""How much a site's local steps count in a merge, if sites lend micro-batches."""
from __future__ import annotations

import torch

present = 1.0   # this site's micro-batches in the present step, relative to equal shares


class Weight:
    """Averages over a round's steps. All ranks' weights then have the mean 1, without a message."""

    def __init__(self) -> None:
        self._sum, self._steps = 0.0, 0

    def count_step(self) -> None:
        self._sum, self._steps = self._sum + present, self._steps + 1

    def apply(self, change: torch.Tensor) -> torch.Tensor:
        return change if self._sum == self._steps else change * (self._sum / self._steps)
