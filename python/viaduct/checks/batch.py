"""Finds models and losses whose result for a batch is not the mean of those for its lanes."""
from __future__ import annotations

import math

import torch

from .base import Check, Tell, Turn
from .graph import Graph

ENOUGH_FOR_BATCH_NORM = 64      # samples; data parallel training seldom gives a device more
POSITIONS_NEEDED = 6            # turns in a row; two classes may have such labels by chance
FEWER_LANES = "Fewer lanes reduce the difference."


class BatchDependence(Check):
    """Silent if the model gets the batch_size that the script asks for: that is as under DDP."""

    def __init__(self, tell: Tell, model: torch.nn.Module, local: bool) -> None:
        super().__init__(tell)
        self._local = local
        self._norms = [module for module in model.modules()
                       if isinstance(module, torch.nn.modules.batchnorm._BatchNorm)]
        self._positions, self._has_positions = 0, False
        self._sums = False
        self._divisors: list[float] = []
        self._earlier: list[float] | None = None

    def _tell(self, turn: Turn, kind: str, text: str) -> None:
        self.tell(kind, f"the model gets {turn.cut_to} samples at once (train.batch / "
                  f"train.lanes), fewer than batch_size, and {text}")

    def backward(self, turn: Turn, loss: torch.Tensor) -> None:
        if not turn.cut_to:
            return
        graph = Graph(loss, turn.samples)
        compiled_norm = graph.is_opaque() and any(module.training for module in self._norms)
        if turn.cut_to < ENOUGH_FOR_BATCH_NORM and (compiled_norm or graph.normalizes_batch()):
            self._tell(turn, "batch_norm", "batch norm takes its statistics from these alone. "
                       "Use fewer lanes, or group norm.")
        self._has_positions = self._has_positions or graph.labels_are_positions()
        if graph.compares_samples():
            self._tell_compared(turn)
        if graph.bends_a_total():
            self._tell(turn, "batch_loss", "the loss is not a mean over samples, but a ratio, "
                       f"root or other function of totals over the batch. {FEWER_LANES}")
        self._sums = self._sums or graph.sums_samples()
        self._divisors += graph.divisors()

    def _tell_compared(self, turn: Turn) -> None:
        self._tell(turn, "compared_samples", "the loss compares the samples of a batch, as a "
                   f"contrastive loss does. It sees fewer negatives. {FEWER_LANES}")

    def step(self, turn: Turn, weighted: bool) -> None:
        divisors, sums, positions = self._divisors, self._sums, self._has_positions
        self._divisors, self._sums, self._has_positions = [], False, False
        self._positions = self._positions + 1 if positions else 0
        if self._positions == POSITIONS_NEEDED:
            self._tell_compared(turn)
        # A local step has a loss of its own.
        if self._local or weighted or not (turn.watched and turn.cut_to):
            return
        if sums:
            self._tell(turn, "summed_loss", "the loss is a sum over them. The run takes it for a "
                       "mean, so the gradient is too small. Use reduction=\"mean\".")
        earlier, self._earlier = self._earlier, divisors
        if earlier and len(earlier) == len(divisors) and not all(
                math.isclose(a, b, rel_tol=0.01) for a, b in zip(earlier, divisors)):
            self._tell(turn, "weighted_loss", "the loss divides by their class weights or their "
                       "number of tokens, instead of the batch's. Call run.weight(w[y].sum()) or "
                       "run.weight(tokens) before backward().")
