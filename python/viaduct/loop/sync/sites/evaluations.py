"""Tells the coordinator that a rank evaluates, so that a quorum does not take it for late.

A thread reads the modules' modes, because a hook would change what torch.compile traces.

A busy CPU cannot serve as the sign, because a rank that waits for a hung GPU is busy too.
"""
from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable

import torch

from ....errors import ViaductError

LOOK_S = 0.5


class Evaluations:
    """Calls `tell` again and again while the script has turned off the training mode."""

    def __init__(self, model: torch.nn.Module, tell: Callable[[], None]) -> None:
        self._modules, self._tell = list(model.modules()), tell
        self._in_step = 0       # modules in training mode; a script may train without that mode
        self._closed = threading.Event()
        threading.Thread(target=self._watch, name="viaduct-evaluations", daemon=True).start()

    def _training(self) -> int:
        return sum(each.training for each in self._modules)

    def note_step(self) -> None:
        self._in_step = self._training()

    @property
    def is_under_way(self) -> bool:
        return self._training() < self._in_step

    def _watch(self) -> None:
        while not self._closed.wait(LOOK_S):
            if self.is_under_way:
                with contextlib.suppress(ViaductError):     # the script's thread reports that
                    self._tell()

    def close(self) -> None:
        self._closed.set()
