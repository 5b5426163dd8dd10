"""A rank under `viaduct ckpt drill`: it halts as in a rehearsal, but writes down no values."""
from __future__ import annotations

from collections.abc import Iterator, Mapping

import torch

from .rehearsal import Rehearsal


class Drill(Rehearsal):
    def boundary(self) -> None:
        self._step = self._progress.step
        if self._step >= self._halt_step:
            self.halt()

    def delivered(self, batch: object) -> None:
        pass

    def _on_forward(self, _: torch.nn.Module, args: object, kwargs: Mapping[str, object]) -> None:
        pass

    def averages(self, loss: float | torch.Tensor | None) -> None:
        pass

    def watch(self, loop: Iterator[int]) -> Iterator[int]:
        """The last checkpoint has no step left, and the code behind the loop must not run."""
        yield from super().watch(loop)
        if self._position.goal is None:
            self.end()

    def end(self) -> None:
        self._steps.end_step()
        if self._step is not None:
            self._steps.boundary()      # seals the last step, so that its loss is reported
        self.halt()
