"""Inputs of other sizes than the example's, and what two models make of them."""
from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import torch

from .batches import Model, Tensors
from .needs import ExportError
from .sizes import BATCH, LENGTH, Range, Shape, rungs

WORK = 2e11                 # parameters times elements of an input: seconds on a CPU
OUTPUT_BYTES = 256 << 20
LONGEST = 2048              # attention needs memory by the square of the length
WORSE, HARMLESS = 3, 0.05   # a quantized file's error: times that at the example; as a share


class Probes:
    """axes: the free ones, by their place. outputs: of the model, for the example."""

    def __init__(self, example: Tensors, names: Sequence[str], axes: Sequence[str],
                 parameters: int, outputs: Tensors) -> None:
        self._example, self._names = example, list(names)
        self.shape = dict(zip(axes, example[0].shape))
        per_sample = max(each[0].numel() for each in example)
        share = max(parameters * per_sample * self.shape[BATCH] / WORK,
                    sum(each.nbytes for each in outputs) / OUTPUT_BYTES)
        self._cost = share / math.prod(self.shape.values())     # of one sample, or one token

    def longest(self, batches: Range) -> dict[str, int]:
        """The largest size of each axis that is cheap enough to compare."""
        if LENGTH not in self.shape:
            return self.shape
        length = min(LONGEST, self._tokens() // batches.least)
        return {**self.shape, LENGTH: max(self.shape[LENGTH], length)}

    def _tokens(self) -> int:
        return max(int(1 / max(self._cost, 1 / LONGEST)), math.prod(self.shape.values()))

    def cost(self, shape: Shape) -> float:
        return self._cost * math.prod({**self.shape, **shape}.values())

    def _columns(self, row: int, length: int) -> torch.Tensor:
        """Without padding: a model's answer to nothing but padding is not defined."""
        own = torch.arange(self.shape[LENGTH])
        if "attention_mask" in self._names:
            mask = self._example[self._names.index("attention_mask")][row] != 0
            own = own[mask] if mask.any() else own
        drawn = torch.randint(len(own), (length,), generator=torch.Generator().manual_seed(row))
        return torch.cat([own, own[drawn]])[:length]

    def inputs(self, shape: Shape, batches: Range) -> Tensors:
        """The example's values in another shape. batches: to choose from, if it has none."""
        batch = shape.get(BATCH, self.shape[BATCH])
        if BATCH not in shape and batch * shape[LENGTH] > self._tokens():
            fewer = range(self._tokens() // shape[LENGTH], 0, -1)
            batch = next(filter(batches.has, fewer), batches.least)
        rows = torch.arange(batch) % self.shape[BATCH]
        if LENGTH not in shape or shape[LENGTH] == self.shape[LENGTH]:
            return tuple(each[rows] for each in self._example)
        columns = torch.stack([self._columns(int(row), shape[LENGTH]) for row in rows])
        return tuple(each[rows].gather(1, columns) for each in self._example)

    def check_lengths(self, quantized: Model, floats: Model, ranges: Mapping[str, Range]) -> None:
        """Ranges of values that were measured at one length may be too narrow for another."""
        start, lengths = self.shape[LENGTH], ranges[LENGTH]

        def error(length: int) -> list[tuple[float, float]]:
            inputs = self.inputs({LENGTH: length}, ranges[BATCH])
            return [(_magnitude(got.float() - want.float()), _magnitude(want.float()))
                    for got, want in zip(quantized(*inputs), floats(*inputs))]

        usual = error(start)
        for length in filter(lengths.has, rungs(start, lengths.compared)
                             + rungs(start, lengths.least)):
            for (gap, size), (usual_gap, usual_size) in zip(error(length), usual):
                share = gap / max(size, usual_size, 1e-30)
                usual_share = usual_gap / max(usual_size, 1e-30)
                if share > max(HARMLESS, WORSE * usual_share):
                    raise ExportError(
                        f"its output differs from the float model's by {share:.0%} at a length of "
                        f"{length}, and by {usual_share:.0%} at {start}")


def _magnitude(values: torch.Tensor) -> float:
    return float(torch.linalg.vector_norm(values)) / math.sqrt(max(1, values.numel()))
