"""Decides whether run.log(loss=...) gives the training loss. Pure."""
from __future__ import annotations

from collections.abc import Callable
from typing import Union

import torch

Number = Union[float, torch.Tensor]


class LoggedLoss:
    """It does unless run.average() gets a loss. Until the first average, nobody knows."""

    def __init__(self, as_training: Callable[[Number], None],
                 as_other: Callable[[Number], None]) -> None:
        self._as_training, self._as_other = as_training, as_other
        self._is_other: bool | None = None
        self._waiting: list[Number] = []

    def add(self, value: Number) -> None:
        if self._is_other is None:
            self._waiting.append(value.detach().clone() if isinstance(value, torch.Tensor)
                                 else value)
        else:
            (self._as_other if self._is_other else self._as_training)(value)

    def averages(self, has_loss: bool) -> None:
        self._is_other = self._is_other or has_loss
        while self._waiting:
            self.add(self._waiting.pop(0))
