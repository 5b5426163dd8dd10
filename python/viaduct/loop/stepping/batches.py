"""Joins loaders to the steps. Inside run.epochs(), asking for a batch is what begins a step."""
from __future__ import annotations

import contextlib
import random
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, TypeVar

import torch

from ..data.loader import Loader
from ..notices import Notices
from ..position import EPOCHS, MANUAL, Position
from ..progress import Progress
from ..sync.communicator import Communicator
from ..sync.duplicate_data import DuplicateCheck
from ..sync.grad_hooks import GradHooks
from ..sync.group import Group
from ..sync.metrics import Metrics
from .loader_set import LoaderSet
from .resume import Start
from .steps import Steps

Batch = TypeVar("Batch")


class Peers(NamedTuple):
    """How a loader reaches the other readers."""

    group: Group
    comm: Communicator
    seed: int


class Feeds:
    """All sources of batches. The first that an epoch asks leads it: it makes the boundaries."""

    def __init__(self, steps: Steps, *, start: Start, position: Position, progress: Progress,
                 loaders: LoaderSet, metrics: Metrics, hooks: GradHooks, duplicates: DuplicateCheck,
                 notices: Notices, peers: Peers, on_batch: Callable[[object], None] | None) -> None:
        self.position, self.progress, self.notices, self.peers = position, progress, notices, peers
        self._steps, self._start, self._loaders, self._metrics = steps, start, loaders, metrics
        self._hooks, self._duplicates, self._on_batch = hooks, duplicates, on_batch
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
            self.notices.tell("epoch_left_early", (
                "the script leaves an epoch before its batches end. After a restart, range() and "
                "enumerate() count from 0 again, and the epoch gets longer. Count with "
                "loader.enumerate(), or with a value in state=."))

    def opened(self, source: object) -> None:
        """The script has begun a loop over a source."""
        kind = self.position.kind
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
        if self._lead is None and self.position.kind == EPOCHS:
            if not any(source is opened for opened in self._opened):
                raise RuntimeError(
                    "this epoch takes its batches from an iterator of an earlier one, so a restart "
                    "would not find its place. Write `for batch in loader` in each epoch, or loop "
                    "with `for step in run.steps(N)`.")
            self._lead = source
            self.position.begin_body()
        if source is self._lead:
            self._start.arrive()

    def boundary(self, source: object) -> None:
        """A batch is about to be taken."""
        if source is self._lead and self.position.kind == EPOCHS:
            if self.progress.averaged or self.progress.due:
                self._steps.boundary()
                if self._batches and self._first_step == self.progress.step - 1:
                    self._estimate(source)
                if not self._batches:
                    self._first_step = self.progress.step
            self._batches += 1

    def _estimate(self, source: Any) -> None:
        """The first step shows how many batches a step takes."""
        with contextlib.suppress(TypeError):        # a stream has no length
            position = self.position
            if self._batches < len(source) and source.position == 0:
                self._batches = 0       # the last step of a pass may be short: take the next
            elif position.count:
                left = (position.count - position.at) * len(source) - source.position
                self.notices.expect(self.progress.step + -(-left // self._batches))

    def delivered(self, batch: object) -> None:
        """The script is about to get it."""
        if self._on_batch:
            self._on_batch(batch)
        self._duplicates.saw(batch)

    def ended(self, source: object) -> None:
        """A source has no more batches in this pass."""
        # A framework reads a short last group of batches before it computes them.
        self._dry = self.position.kind != MANUAL
        self._hooks.forget_backward()
        if source is self._lead and self.position.kind == EPOCHS:
            self._ended = True
            self._steps.end_round()

    def took(self, samples: int) -> None:
        """A batch goes to the script."""
        self._dry = False
        self._metrics.add_samples(samples)

    def check_average(self) -> None:
        """A batch that waits in the script across a boundary is in no seal."""
        if self._dry and self._hooks.computed and not self._told:
            self._told = True
            self.notices.tell("batches_held", (
                "the script trains on a batch after the loader's pass has ended. If it reads "
                "ahead, or repeats batches with itertools.cycle, a restart loses or changes them. "
                "Take each batch when its step needs it: `while True: yield from loader`."))

    def own(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        """Of a loader that the script keeps itself. It is opened after its state is restored."""
        loaders, source = self._loaders, object()
        self.opened(source)
        self.settle(source)
        name = loaders.admit_own(batches)
        iterator = _reopen(batches) if name in loaders.open_batches else iter(batches)
        loaders.open_pass(name)
        try:
            length = len(batches)       # type: ignore[arg-type]
        except TypeError:
            length = None
        try:
            while True:
                if loaders.open_batches.get(name) != length:      # no seal at the end of a pass
                    self.boundary(source)
                try:
                    batch = next(iterator)
                except StopIteration:
                    break
                loaders.count_batch(name)
                self.delivered(batch)
                self.took(0)
                yield batch
        finally:
            loaders.close_pass(name)
        self.ended(source)
        if source is self._lead:
            self.progress.require_boundary()

    def dealing(self) -> contextlib.AbstractContextManager[None]:
        """Around a pass of one of the run's loaders, which give each site its own samples."""
        self._duplicates.close()
        return self._start.refusing_other_data()


def _reopen(batches: Iterable[Batch]) -> Iterator[Batch]:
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

    def __init__(self, feeds: Feeds, loader: Loader) -> None:
        self._feeds, self._peers, self._loader = feeds, feeds.peers, loader
        self.reader, self.seed = feeds.peers.group.reader, feeds.peers.seed
        self.samples = 0        # of the loader, before the batch under way

    @property
    def readers(self) -> list[str]:
        return self._peers.group.readers

    def settle(self) -> None:
        self._feeds.settle(self._loader)

    def boundary(self) -> None:
        self._feeds.boundary(self._loader)
        self.samples = self._loader.samples

    def agree(self, value: object) -> dict[str, Any]:
        result = self._peers.comm.exchange("agree", fields={"value": value})
        return {reader: fields.get("value") for reader, fields in result.readers.items()}

    def notice(self, kind: str, text: str) -> None:
        self._feeds.notices.tell(kind, text)


class RunLoader(Loader):
    """What run.loader returns."""

    def __init__(self, feeds: Feeds, data: object, **options: Any) -> None:
        self._feeds, self._run_host = feeds, _Host(feeds, self)
        super().__init__(self._run_host, data, **options)

    def __iter__(self) -> Iterator[Any]:
        early = self._feeds.position.kind is None     # iter() may precede run.steps()
        if not early:
            self._feeds.opened(self)
        return self._counted(super().__iter__(), early)

    def _counted(self, batches: Iterator[Batch], early: bool) -> Iterator[Batch]:
        if early and self._feeds.position.kind != EPOCHS:
            self._feeds.opened(self)
        with self._feeds.dealing():
            for batch in batches:
                self._feeds.took(self.samples - self._run_host.samples)
                self._feeds.delivered(batch)
                yield batch
        self._feeds.ended(self)
