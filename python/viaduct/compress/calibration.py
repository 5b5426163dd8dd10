"""The training samples on which quantizers measure a model. Never those of the evaluation."""
from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import TYPE_CHECKING

import torch

from . import memory
from .batches import Tensors, to_cpu, values_of

if TYPE_CHECKING:
    from ..export import Work

CALIBRATION_BYTES = 64 << 20    # of the modules' outputs for one batch


class Samples:
    """`export.quantize.images` samples, the same at each call."""

    def __init__(self, work: Work, example: Tensors) -> None:
        self._work, self._example = work, example

    def __call__(self) -> Iterator[Tensors]:
        """In batches whose values fit into CALIBRATION_BYTES."""
        work = self._work
        left, seed = work.request["quantize"]["images"], work.request["seed"]
        with torch.random.fork_rng(devices=[]):
            torch.default_generator.manual_seed(seed)
            for batch in work.training_data(seed):
                inputs = tuple(t[:left] for t in values_of(work.inputs(to_cpu(batch))))
                size = sum(t[0].numel() for t in inputs) * self._bytes_per_input
                yield from zip(*(t.split(max(1, int(CALIBRATION_BYTES / size))) for t in inputs))
                left -= len(inputs[0])
                if left <= 0:
                    return

    def rows(self, place: int) -> Iterator[torch.Tensor]:
        """One of the inputs, sample by sample."""
        for inputs in self():
            yield from inputs[place]

    @functools.cached_property
    def _bytes_per_input(self) -> float:
        """What the modules put out for each element of the inputs."""
        sizes = [1]
        hooks = [each.register_forward_hook(lambda _, __, out: sizes.append(
            4 * out.numel() if isinstance(out, torch.Tensor) else 0))
            for each in self._work.model.modules() if not isinstance(each, torch.jit.ScriptModule)]
        try:
            self._work.call(*self._example)
        finally:
            for hook in hooks:
                hook.remove()
        memory.release_memory()
        return sum(sizes) / sum(t.numel() for t in self._example)
