"""viaduct.join when `viaduct export` or `viaduct plan` has started the script.

The script makes real steps, as under torchrun, and the process ends in one of them. So the loop
need not be able to run empty, and what stands behind an epoch or the loop never runs: it may
overwrite files of the real run.
"""
from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from ...common import settings
from ..errors import SourceError
from ..mixture import Mixture, Openers
from ..position import EPOCHS
from ..run import Run
from ..stepping.batches import Feeds


class _Feeds(Feeds):
    run: ShortRun

    def boundary(self, source: object) -> None:
        begins = self.progress.averaged or self.progress.due
        super().boundary(source)
        if begins and not (self.progress.averaged or self.progress.due):
            self.run.step_begins()

    def delivered(self, batch: object) -> None:
        self.run.delivered(batch)

    def ended(self, source: object) -> None:
        if self.position.kind == EPOCHS and source is self._lead:
            self.run.finish()


class ShortRun(Run):
    """A run without other sites that ends the process by finish(), at the latest with its loop."""

    def __init__(self, model: torch.nn.Module, state: Mapping[str, object] | None,
                 options: Mapping[str, Any]) -> None:
        super().__init__(model, state, **options)
        self._feeds = feeds = self._new_feeds(_Feeds)
        feeds.run = self
        # Other sites are missing from the global batch, so the spec's cannot be compared.
        self._settings = settings.from_environment()._replace(batch=None)

    def _permits(self, source: settings.DataSource) -> bool:
        return source.permits(self._settings.home)

    def _readable(self) -> list[settings.DataSource]:
        return [each._replace(residency=()) for each in self._settings.sources
                if self._permits(each)]

    def _mix(self, openers: Openers, epoch_batches: int | None, **options: object) -> Mixture:
        if not self._readable():
            raise SourceError(f"this machine counts as site {self._settings.home}, which may read "
                              "none of data.sources.")
        return Mixture(self._feeds, self._readable(), openers, epoch_batches, **options)

    def step_begins(self) -> None:
        """Called at each boundary."""

    def delivered(self, batch: object) -> None:
        """Called with each batch of the run's loaders."""

    def finish(self) -> None:
        """Does not return."""
        raise NotImplementedError

    def _begin_step(self) -> None:
        super()._begin_step()
        self.step_begins()

    def _loop(self, kind: str, count: int | None) -> Iterator[int]:
        yield from super()._loop(kind, count)
        if self.step:
            self.finish()

    def leave(self) -> None:
        """The script has left its loop early."""
        if not sys.exc_info()[0]:
            self.finish()


def export(model: torch.nn.Module, state: Mapping[str, object] | None,
           options: Mapping[str, object]) -> Run:
    from .export import ExportRun
    return ExportRun(model, state, options)


def probe(model: torch.nn.Module, state: Mapping[str, object] | None,
          options: Mapping[str, object]) -> Run:
    from .probe import ProbeRun
    return ProbeRun(model, state, options)
