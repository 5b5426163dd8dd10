"""Joins loaders to the steps. Inside run.epochs(), asking for a batch is what begins a step."""
from __future__ import annotations

import contextlib
import random
import sys
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import torch

from .data.loader import Loader
from .position import EPOCHS, MANUAL
from .steps import Steps
from .sync.grad_hooks import flat


class Feeds:
    """All sources of batches. The first that an epoch asks leads it: it makes the boundaries."""

    def __init__(self, steps: Steps) -> None:
        self.steps = steps
        self._lead: object | None = None
        self._opened: list[object] = []     # in this epoch
        self._ended = False
        self._batches = 0       # that the leads gave in this process
        self._first_step: int | None = None
        self._dry = self._told = False      # a pass has ended, and no batch has come since

    def new_epoch(self) -> None:
        """Any source may lead it."""
        self._lead, self._ended, self._dry, self._opened = None, False, False, []

    def epoch_ends(self) -> None:
        """The script asks for the next epoch."""
        if self._lead is not None and not self._ended and not self._told:
            self._told = True
            self.steps.notice("epoch_left_early", (
                "the script leaves an epoch before its batches end. After a restart, range() and "
                "enumerate() count from 0 again, and the epoch gets longer. Count with "
                "loader.enumerate(), or with a value in state=."))

    def opened(self, source: object) -> None:
        """The script has begun a loop over a source."""
        kind = self.steps.position.kind
        if kind is None:
            raise RuntimeError(
                "the run's batches can be read only inside `for epoch in run.epochs(N)` or `for "
                "step in run.steps(N)`, because a restart must find its place. To look at a batch "
                "or to evaluate, use a torch.utils.data.DataLoader.")
        if kind == EPOCHS and (self._ended or self._lead is source):
            raise RuntimeError(
                "an epoch of run.epochs() has one loop over the run's batches, and this is its "
                "second. Evaluate with a torch.utils.data.DataLoader and run.mean(), or write the "
                "loop with run.steps().")
        if kind == EPOCHS:
            self._opened.append(source)

    def settle(self, source: object) -> None:
        """Before each batch."""
        if self._lead is None and self.steps.position.kind == EPOCHS:
            if not any(source is opened for opened in self._opened):
                raise RuntimeError(
                    "this epoch takes its batches from an iterator of an earlier one, so a restart "
                    "would not find its place. Write `for batch in loader` in each epoch, or loop "
                    "with `for step in run.steps(N)`.")
            self._lead = source
            self.steps.position.begin_body()
        if source is self._lead and self.steps.position.goal:
            self.steps.restore(arrived=True)

    def boundary(self, source: object) -> None:
        """A batch is about to be taken."""
        if source is self._lead and self.steps.position.kind == EPOCHS:
            if self.steps.averaged or self.steps.due:
                self.steps.boundary()
                if self._batches and self._first_step == self.steps.progress.step - 1:
                    self._estimate(source)
                if not self._batches:
                    self._first_step = self.steps.progress.step
            self._batches += 1

    def _estimate(self, source: Any) -> None:
        """The first step shows how many batches a step takes."""
        with contextlib.suppress(TypeError):        # a stream has no length
            position = self.steps.position
            if self._batches < len(source) and source.position == 0:
                self._batches = 0       # the last step of a pass may be short: take the next
            elif position.count:
                left = (position.count - position.at) * len(source) - source.position
                self.steps.expect(self.steps.progress.step + -(-left // self._batches))

    def delivered(self, batch: Any) -> None:
        """The script is about to get it."""
        if self.steps.rehearsal:
            self.steps.rehearsal.delivered(batch)
        if self.steps.weights.twins:
            self.steps.weights.twins.saw(batch)

    def ended(self, source: object) -> None:
        """A source has no more batches in this pass."""
        # A framework reads a short last group of batches before it computes them.
        self._dry = self.steps.position.kind != MANUAL
        self.steps.weights.watch.computed = False
        if source is self._lead and self.steps.position.kind == EPOCHS:
            self._ended = True
            self.steps.end_round()

    def took(self, samples: int) -> None:
        """A batch goes to the script."""
        self._dry = False
        self.steps.tally.add_samples(samples)

    def check_average(self) -> None:
        """A batch that waits in the script across a boundary is in no seal."""
        steps = self.steps
        if self._dry and steps.weights.watch.computed and not self._told:
            self._told = True
            steps.notice("batches_held", (
                "the script trains on a batch after the loader's pass has ended. If it reads "
                "ahead, or repeats batches with itertools.cycle, a restart loses or changes them. "
                "Take each batch when its step needs it: `while True: yield from loader`."))

    def own(self, batches: Iterable[Any]) -> Iterator[Any]:
        """Of a loader that the script keeps itself. It is opened after its state is restored."""
        steps, source = self.steps, object()
        self.opened(source)
        self.settle(source)
        steps.progress.counted = False
        name = _name_of(batches, steps.named)
        iterator = _reopen(batches) if name in steps.open_batches else iter(batches)
        steps.open_batches.setdefault(name, 0)
        try:
            length = len(batches)       # type: ignore[arg-type]
        except TypeError:
            length = None
        try:
            while True:
                if steps.open_batches.get(name) != length:      # no seal at the end of a pass
                    self.boundary(source)
                try:
                    batch = next(iterator)
                except StopIteration:
                    break
                steps.open_batches[name] = steps.open_batches.get(name, 0) + 1
                self.delivered(batch)
                self.took(0)
                yield batch
        finally:
            steps.open_batches.pop(name, None)
        self.ended(source)
        steps.due = steps.due or source is self._lead


def _name_of(batches: Any, named: Mapping[str, Any]) -> str:
    """Of the entry that knows the loader's position."""
    parts = [batches, *(getattr(batches, key, batches)
                        for key in ("sampler", "batch_sampler", "dataset"))]
    for key, value in named.items():
        if any(each is part for each in flat([value]) for part in parts):
            return key
    raise RuntimeError("run.batches: a restart would read this loader from its start. Use "
                       "run.loader(...), or name the loader, its sampler or its data set in "
                       "state=; that object needs state_dict().")


def _reopen(batches: Iterable[Any]) -> Iterator[Any]:
    """Without the random numbers that iter() draws: the sealed generators have given them."""
    numpy = sys.modules.get("numpy")
    kept = torch.get_rng_state(), random.getstate(), numpy and numpy.random.get_state()
    iterator = iter(batches)
    torch.set_rng_state(kept[0])
    random.setstate(kept[1])
    if numpy:
        numpy.random.set_state(kept[2])
    return iterator


class _Host:
    """The run, as one Loader sees it."""

    def __init__(self, feeds: Feeds) -> None:
        self._feeds, self._steps = feeds, feeds.steps
        self.reader, self.seed = feeds.steps.team.reader, feeds.steps.settings.seed
        self.loader: Any = None
        self.samples = 0        # of the loader, before the batch under way

    @property
    def readers(self) -> list[str]:
        return self._steps.team.readers

    def settle(self) -> None:
        self._feeds.settle(self.loader)

    def boundary(self) -> None:
        self._feeds.boundary(self.loader)
        self.samples = self.loader.samples

    def agree(self, value: Any) -> dict[str, Any]:
        heard = self._steps.exchange("agree", {"value": value}, b"", {}, True)
        return {reader: said.get("value") for reader, said in heard.readers.items()}

    def notice(self, kind: str, text: str) -> None:
        self._steps.notice(kind, text)


class RunLoader(Loader):
    """What run.loader returns."""

    def __init__(self, feeds: Feeds, data: Any, **options: Any) -> None:
        self._feeds, self._run_host = feeds, _Host(feeds)
        self._run_host.loader = self
        super().__init__(self._run_host, data, **options)

    def __iter__(self) -> Iterator[Any]:
        early = self._feeds.steps.position.kind is None     # iter() may precede run.steps()
        if not early:
            self._feeds.opened(self)
        return self._counted(super().__iter__(), early)

    def _counted(self, batches: Iterator[Any], early: bool) -> Iterator[Any]:
        if early and self._feeds.steps.position.kind != EPOCHS:
            self._feeds.opened(self)
        self._feeds.steps.weights.trust_samples()
        with self._feeds.steps.refusing_resume():
            for batch in batches:
                self._feeds.took(self.samples - self._run_host.samples)
                self._feeds.delivered(batch)
                yield batch
        self._feeds.ended(self)
