"""Finds clipping that does not reach the gradient of the whole batch in each step."""
from __future__ import annotations

import torch

from ..steps import Steps
from .base import Check, Tell, Turn, comparable, sample

SAMPLED_TENSORS = 16


class SkippedClipping(Check):
    """Clipping that begins once, as after a warm-up, is the script's choice."""

    def __init__(self, tell: Tell, steps: Steps) -> None:
        super().__init__(tell)
        self._steps = steps
        self._step = -1
        self._clipped: bool | None = None    # the step under way
        self._before: bool | None = None
        self._beginnings = 0

    def end(self, turn: Turn) -> None:
        if turn.step != self._step:
            self._step, self._before, self._clipped = turn.step, self._clipped, False
        if self._clipped or not self._steps.clip:
            return
        self._clipped = True
        self._beginnings += self._before is False
        if self._beginnings > 1:
            self.tell("skipped_clipping", "only some steps clip their gradient, as under "
                      "`if accelerator.sync_gradients`. The run accumulates by itself. Remove "
                      "accumulate() and gradient_accumulation_steps, and clip before each "
                      "optimizer.step().")


class OwnClipping(Check):
    """A constant factor or mask gives the same for the parts of a batch as for the whole. A script
    that shrinks each part by another factor clips them."""

    def __init__(self, tell: Tell, steps: Steps) -> None:
        super().__init__(tell)
        self._steps = steps
        trained = [param for _, param in steps.weights.trained]
        self._params = trained[::-(-len(trained) // SAMPLED_TENSORS)]
        self._computed: list[torch.Tensor | None] = []
        self._factors: list[torch.Tensor | None] = []    # of the turn before
        self._number = -1

    def gradients(self, turn: Turn) -> None:
        if turn.cut_to and not self._steps.scales:      # unscale_() has a factor of its own
            self._computed = [sample(param.grad) for param in self._params]

    def step(self, turn: Turn, weighted: bool) -> None:
        computed, self._computed = self._computed, []
        factors = [_factor(before, sample(param.grad))
                   for before, param in zip(computed, self._params)]
        earlier = self._factors if turn.number == self._number + 1 else []
        self._factors, self._number = factors, turn.number
        if any(f is not None and bool(((f < 0) | (f > 1)).any()) for f in factors):
            self._factors = []      # something else, such as weight decay by hand
        elif any(_differ(a, b) for a, b in zip(earlier, factors)):
            self.tell("own_clipping", "the script clips or rescales .grad by hand. That is the "
                      f"gradient of {turn.cut_to} samples, not of the batch. Use "
                      "torch.nn.utils.clip_grad_norm_.")


def _factor(before: torch.Tensor | None, after: torch.Tensor | None
            ) -> torch.Tensor | None:
    """NaN where the gradient was too small to tell."""
    if before is None or after is None or not comparable(before, after):
        return None
    small = before.abs() < 1024 * torch.finfo(before.dtype).tiny
    return (after.float() / before.float()).masked_fill(small, torch.nan)


def _differ(a: torch.Tensor | None, b: torch.Tensor | None) -> bool:
    if a is None or b is None or not comparable(a, b):
        return False
    # A factor of 0 is a mask. bfloat16 rounds a constant one by up to 0.4 %.
    return bool(((a > 0) & (b > 0) & ((a - b).abs() > 0.02 * torch.maximum(a, b))).any())
