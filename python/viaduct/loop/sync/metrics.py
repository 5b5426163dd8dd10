"""A rank's samples, losses and learning rate, on their way into the commit records."""
from __future__ import annotations

from collections.abc import Sequence
from typing import TypedDict

import torch

from .notes import ReaderFields


class MetricsState(TypedDict):
    """Each list has samples, the sum of losses, and the weight of that sum."""

    open: list[float]
    sealed: list[float]     # but not yet told
    taken: int              # samples that no exchange between the sites has counted yet


def _nothing() -> list[float]:
    return [0, 0.0, 0.0]


class Metrics:
    def __init__(self) -> None:
        self._open, self._sealed, self._taken = _nothing(), _nothing(), 0
        self._optimizers: Sequence[torch.optim.Optimizer] = ()

    def follow(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        """The learning rate of the first is reported."""
        self._optimizers = optimizers

    def add_samples(self, count: int) -> None:
        """Of one batch."""
        self._open[0] += count
        self._taken += count

    def add_loss(self, total: float, weight: float) -> None:
        """Of one batch or step."""
        self._open[1] += total
        self._open[2] += weight

    def seal(self) -> None:
        """The steps so far will be committed by the next exchange."""
        self._sealed = [a + b for a, b in zip(self._sealed, self._open)]
        self._open = _nothing()

    def tell(self) -> ReaderFields:
        """For a note. Each sealed step is told once."""
        (samples, total, weight), self._sealed = self._sealed, _nothing()
        rate = self._optimizers[0].param_groups[0].get("lr") if self._optimizers else None
        return {"samples": samples, "loss": [total, weight] if weight else None,
                "lr": float(rate) if isinstance(rate, (int, float, torch.Tensor)) else None}

    def tell_taken(self) -> int:
        """For a note that commits samples. Each is told once."""
        taken, self._taken = self._taken, 0
        return taken

    def state_dict(self) -> MetricsState:
        return {"open": self._open, "sealed": self._sealed, "taken": self._taken}

    def restore(self, state: MetricsState | None) -> None:
        """None: the state is of another rank, which tells its own."""
        state = state or Metrics().state_dict()
        self._open, self._sealed, self._taken = state["open"], state["sealed"], state["taken"]
