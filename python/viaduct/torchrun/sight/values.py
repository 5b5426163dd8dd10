"""Gives the run what a rank's program logs, and how far that program is. No torch."""
from __future__ import annotations

import contextlib
import functools
import math
import threading
import time
from typing import Callable

from ...common.native.link import Link, Stopped
from ...errors import ViaductError
from . import names, pipe

REPEAT_S, PAUSE_S = 1.0, 0.05
KNOWN_NAMES = 1 << 14


class Values:
    def __init__(self, link: Link, folder: str, rank: int, steps: Callable[[], int]) -> None:
        """Opens the pipe of the values. Call it before the program starts."""
        self._link, self._rank, self._steps, self._first_step = link, rank, steps, steps()
        self._reader, self._lock = pipe.Reader(folder), threading.Lock()
        # Of no step, so that the run shows it once for all ranks and starts.
        self._names = names.Names(lambda kind, text: link.notice(kind, 0, text))
        self._planned_steps = 0.0
        self._has_warned = False
        # The program has chosen its names for another audience than that of the report.
        self._has_secret = functools.lru_cache(KNOWN_NAMES)(link.has_secret)

    def serve(self) -> None:
        while True:
            self.flush()
            time.sleep(PAUSE_S)
            self._reader.wait(REPEAT_S)

    def flush(self) -> None:
        with self._lock, contextlib.suppress(Stopped, ViaductError):
            for step, logged, value in self._reader.read():
                self._take(step, logged, value)
            if self._rank == 0:
                step = self._steps()
                self._link.value(names.STARTING, step == self._first_step, 0)
                if self._planned_steps:     # a loop of the program's own may follow a Trainer
                    self._link.value(names.PLANNED_STEPS,
                                     self._planned_steps if step <= self._planned_steps else 0, 0)

    def _take(self, step: int, logged: str, value: float) -> None:
        if logged == names.PLANNED_STEPS:
            self._planned_steps = value
        elif self._has_secret(logged):
            self._names.drop("a logged value", "its name contains a secret or matches log.mask")
        elif name := self._names.of(logged):
            self._link.value(name, value, max(step - 1, 0))
            if name == names.LOSS and not math.isfinite(value) and not self._has_warned:
                self._has_warned = True
                self._link.notice("loss_not_finite", step, (
                    f"the program has logged a loss of {value} at step {step}. The live line and "
                    "the curves show only finite losses, so read the program's own output"))
