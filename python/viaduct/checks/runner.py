"""Runs the checks that find scripts which the earlier interface trains wrongly."""
from __future__ import annotations

import sys
import traceback
from typing import Any

import torch

from .. import parallel
from ..errors import OWN_LOOP
from ..frozen import Named
from ..steps import Steps
from .base import Check, RefusalError, Turn
from .batch import BatchDependence
from .clipping import OwnClipping, SkippedClipping
from .models import Copies, IgnoredWeights, SecondModel
from .randomness import EarlyEvaluation, IgnoredSeed
from .same import SavedSettings
from .settings import Counter, DroppedOptions
from .weights import ChangedWeights

WATCHED_TURNS = 8           # at the start of a process, and again at steps 64, 128, 256, ...
FIRST_REPEAT_STEP = 64
FAILED = "viaduct: a check of the script failed and is now off. The training is not affected."


class Checks:
    """Decides which turns are watched, and keeps a failing check from ending the run."""

    def __init__(self, steps: Steps, model: torch.nn.Module, ignored: Named, local: bool) -> None:
        self._steps = steps
        self._told: set[str] = set()
        self._turn: Turn | None = None
        self._turns, self._watched_until, self._last_step = 0, WATCHED_TURNS, -1
        self.counter = Counter(self.tell, steps)
        self.seed = IgnoredSeed(self.tell, steps.rank.seed)
        self._checks: list[Check] = [
            self.counter, self.seed, SecondModel(self.tell, steps, model),
            IgnoredWeights(self.tell, ignored), Copies(self.tell, steps, model),
            BatchDependence(self.tell, model, local), EarlyEvaluation(self.tell, model),
            SavedSettings(self.tell, steps)]
        if not local:       # local steps use the script's optimizer, and keep what it changes
            self._checks += [DroppedOptions(self.tell, steps), ChangedWeights(self.tell, steps),
                             SkippedClipping(self.tell, steps), OwnClipping(self.tell, steps)]
        # A script may compile the function that calls backward() or step().
        self._each = torch.compiler.disable(self._call_each)

    def tell(self, kind: str, text: str) -> None:
        """A warning for the terminal and the report, once per kind."""
        if kind not in self._told:
            self._told.add(kind)
            self._steps.rank.notice(kind, f"{text} {OWN_LOOP}")

    def _call_each(self, event: str, *arguments: Any) -> None:
        for check in self._checks:
            check.turn = self._turn
            try:
                getattr(check, event)(*arguments)
            except RefusalError:
                raise
            except Exception:       # the checks read attributes that PyTorch may change
                print(FAILED, traceback.format_exc(), sep="\n", file=sys.stderr)
                self._checks = [other for other in self._checks if other is not check]
                check.close()

    def before_loop(self) -> None:
        self._each("before_loop")

    def begin(self, batch_size: int) -> None:
        rank, step = self._steps.rank, self._steps.step_name - 1
        if step > self._last_step and step >= FIRST_REPEAT_STEP and step & (step - 1) == 0:
            self._watched_until = self._turns + WATCHED_TURNS
        self._last_step = max(step, self._last_step)
        lane = -(-rank.batch // (rank.lanes * parallel.share()[1]))
        self._turn = Turn(self._turns, step, self._steps.turn_samples,
                          self._turns < self._watched_until,
                          lane if lane < min(batch_size, rank.batch) else 0)
        self._turns += 1
        self._each("begin", self._turn)

    def reseeded(self) -> None:
        self._each("reseeded")

    def backward(self, loss: torch.Tensor) -> None:
        if self._turn and self._turn.watched:
            self._each("backward", self._turn, loss)

    def gradients(self) -> None:
        if self._turn and self._turn.watched:
            self._each("gradients", self._turn)

    def step(self) -> None:
        if self._turn:
            self._each("step", self._turn, self._steps.weighted)

    def end(self) -> None:
        turn, self._turn = self._turn, None
        if turn:
            self._each("end", turn)

    def close(self) -> None:
        self._turn = None
        self._each("close")
