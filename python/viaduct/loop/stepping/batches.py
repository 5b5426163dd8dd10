"""Joins loaders to the steps. Inside run.epochs(), asking for a batch is what begins a step."""
from __future__ import annotations

import collections
import contextlib
import copy
import dis
import random
import sys
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from types import CodeType, FrameType
from typing import Any, NamedTuple, TypeVar

import torch

from ..data.indexed import IndexedFeed
from ..data.loader import Loader, Pass
from ..data.portions import FirstStep
from ..data.sampler import Dealer
from ..data.shard_assignment import Sharer
from ..notices import Notices
from ..position import EPOCHS, MANUAL, STEPS, Position
from ..progress import Progress
from ..sync.communicator import Communicator
from ..sync.counts.metrics import Metrics
from ..sync.duplicate_data import DuplicateCheck
from ..sync.exchange.group import Group
from ..sync.gradients.grad_hooks import GradHooks
from .loader_set import LoaderSet
from .read_ahead import ReadAhead
from .resume import Start
from .steps import Steps

Batch = TypeVar("Batch")
HELD_MAX = 16       # batches that a restart gives again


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
        self._steps, self._start, self.loaders, self._metrics = steps, start, loaders, metrics
        self._hooks, self._duplicates, self._on_batch = hooks, duplicates, on_batch
        self._lead: object | None = None
        self._opened: list[object] = []     # in this epoch
        self._ended = False
        self._batches = 0       # that the leads gave in this process
        self._first_step: int | None = None
        self._estimated_for: object = None      # the readers, and their portions
        self._dry = self._told = False      # a pass has ended, and no batch has come since
        self._own_ahead: ReadAhead | None = None        # of the pass that a restart has reopened
        self._own_taken = self._own_early = 0
        #: Gives the notice, if any, of a step behind the last batch of its epoch.
        self.after_leftover: Callable[[], str] = str
        self._leftover = ""

    def new_epoch(self) -> None:
        """Any source may lead it."""
        self._lead, self._ended, self._dry, self._opened = None, False, False, []

    def add(self, loader: Loader) -> None:
        """One that is made in an epoch ends with it, because a restart skips the earlier epochs."""
        if self.position.kind != EPOCHS:
            self.drop_epoch_loaders()
            self.loaders.append(loader)
        elif self._lead is not None and not self._ended:
            raise RuntimeError("run.loader(...) was called inside the loop over the batches. A "
                               "restart skips that place. Call it at the top of the epoch.")
        else:
            self.loaders.add_for_epoch(loader, self.position.at)

    def drop_epoch_loaders(self) -> None:
        """Collective. After an epoch."""
        if len(self.loaders.lasting) < len(self.loaders):
            self._steps.end_round()     # which counts their samples
        self.loaders.end_epoch()

    def epoch_ends(self) -> None:
        """The script asks for the next epoch."""
        self._metrics.samples.defer_unused()
        text, self._leftover = self._leftover, ""
        if text and self.progress.averaged:     # else an adapter has ended the round
            self.after_leftover = str
            self.notices.tell("round_left_open", text)
        if isinstance(self._lead, RunLoader):
            self._lead.end_epoch()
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
        if isinstance(source, RunLoader) and source.epoch_only and source not in self.loaders:
            raise RuntimeError(
                "this loader was made in an earlier epoch, which a restart skips. Call "
                "run.loader(...) at the top of every epoch, or before the loop.")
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
            self.loaders.lead = source if isinstance(source, Loader) else None
            self.position.begin_body()
        if source is self._lead:
            self._start.arrive()
            if self.loaders.expected > len(self.loaders) - len(self.loaders.lasting):
                raise RuntimeError(f"after a restart, epoch {self.position.at} makes fewer loaders "
                                   "than at first. Name what decides that in state=.")

    @property
    def is_epoch_trained(self) -> bool:
        return self._start.is_epoch_trained

    def no_batches(self, source: object) -> Generator[Any, None, None]:
        """The loop of an epoch that is trained. It begins no pass, so none counts or has a rest."""
        self.settle(source)
        self.ended(source)
        yield from ()

    def boundary(self, source: object) -> None:
        """A batch is about to be taken."""
        if source is self._lead and self.position.kind == EPOCHS:
            if self.progress.averaged or self.progress.due:
                self._steps.boundary()
                sites = self.peers.group.members, self.loaders.portions
                if sites != self._estimated_for:
                    self._estimated_for, self._batches = copy.deepcopy(sites), 0
                if self._batches and self._first_step == self.progress.step - 1:
                    self._estimate(source)
                if not self._batches:
                    self._first_step = self.progress.step
            self._batches += 1

    def _estimate(self, source: Any) -> None:
        """The first step shows how many batches a step takes."""
        with contextlib.suppress(TypeError):        # a stream has no length
            position = self.position
            length = Loader.__len__(source) if isinstance(source, Loader) else len(source)
            if self._batches < length and source.position == 0:
                self._batches = 0       # the last step of a pass may be short: take the next
            elif position.count:
                # The present pass may have begun with other sites.
                later = length if source.portions else source.length_for(
                    len(self.peers.group.readers))
                left = (position.count - position.at - 1) * later + length - source.position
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
        if self._hooks.accumulates:
            self._metrics.samples.note_unfinished()
        self._hooks.forget_backward()
        self._metrics.samples.end_pass()
        if isinstance(source, RunLoader) and source.trains:
            self._metrics.hold_back(0)
        if source is self._lead and self.position.kind == EPOCHS:
            self._ended = True
            self._steps.end_round()

    def took(self, samples: int) -> None:
        """A batch goes to the script."""
        self._dry = False
        self._metrics.add_samples(samples)

    def check_average(self) -> None:
        """A batch that waits in the script across a boundary is in no seal."""
        self._metrics.take_deferred()
        for loader in self.loaders:
            if isinstance(loader, RunLoader):
                ahead = self.loaders.course.ahead
                was_unknown = ahead.surplus is None
                loader.end_step(self._hooks)
                if loader.trains and ahead.surplus is not None and not self._dry:
                    self._metrics.hold_back(loader.samples_ahead(), was_unknown)
        self._check_own_ahead()
        if self._ended:
            self._leftover = self.after_leftover()
        computed = self._hooks.computed
        self._hooks.forget_backward()
        if self._dry and computed and not self._told and not self.loaders.course.held:
            self._told = True
            self.notices.tell("batches_held", (
                "the script trains on a batch after the loader's pass has ended. If it reads "
                "ahead, or repeats batches with itertools.cycle, a restart loses or changes them. "
                "Take each batch when its step needs it: `while True: yield from loader`."))

    def _check_own_ahead(self) -> None:
        taken, early, self._own_taken, self._own_early = self._own_taken, self._own_early, 0, 0
        if self._own_ahead and taken and self._own_ahead.step(taken, early, wrapped=False):
            self.notices.tell("samples_missing", (
                "the script seems to read ahead of run.batches(...), so a restart has lost the "
                "batches that it held. Take each batch when its step needs it, or use run.loader"))

    @property
    def has_computed(self) -> bool:
        """Whether a backward pass has run since the last average."""
        return self._hooks.computed

    def own(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        """Of a loader that the script keeps itself. It is opened after its state is restored."""
        return _Batches(self._own(batches), batches)

    def _own(self, batches: Iterable[Batch]) -> Generator[Batch, None, None]:
        loaders, source = self.loaders, object()
        self.opened(source)
        if self.is_epoch_trained:
            yield from self.no_batches(source)
            return
        self.settle(source)
        name = loaders.admit_own(batches)
        iterator = _reopen(batches) if name in loaders.open_batches else iter(batches)
        self._own_ahead = ReadAhead(restarted=True) if loaders.open_batches.get(name) else None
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
                self._own_taken += 1
                self._own_early += not self.has_computed
                if loaders.open_batches[name] == length:        # the last step may be short
                    self._own_ahead = None
                self.delivered(batch)
                self.took(0)
                yield batch
        finally:
            loaders.close_pass(name)
            self._own_ahead = None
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


def _frames() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)
    while frame:
        yield frame
        frame = frame.f_back


def _may_hold(code: CodeType) -> bool:
    """A function that sets only a loop's variable, and collects nothing, passes batches on."""
    sets = sum(each.opname.startswith("STORE_") for each in dis.get_instructions(code))
    return sets > 1 or not {"append", "extend", "put", "next"}.isdisjoint(code.co_names)


class _Batches(Iterator[Any]):
    """As the iterator of a DataLoader, it has a length. It also stands in for its loader."""

    def __init__(self, batches: Generator[Any, None, None], loader: Any) -> None:
        self._batches, self._loader, self.close = batches, loader, batches.close

    def __next__(self) -> Any:
        return next(self._batches)

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name.endswith("state_dict"):
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __bool__(self) -> bool:
        return True


class RunLoader(Loader):
    """What run.loader returns."""

    def __init__(self, feeds: Feeds, data: object, **options: Any) -> None:
        self._feeds, self._run_host = feeds, _Host(feeds, self)
        self._given = data if isinstance(data, torch.utils.data.DataLoader) else None
        self.epoch_only = feeds.position.kind == EPOCHS
        # Since the last average: all batches, those before a backward pass, and those given again.
        self._taken = self._early = self._again = 0
        self._computed_before = False       # in this step, on batches of the last pass
        self._asker: CodeType | None = None
        self._restored_at_end = False       # of a pass, whose last batches a wrapper may have held
        self._recent: collections.deque[Any] = collections.deque(maxlen=HELD_MAX)
        self._sizes: collections.deque[int] = collections.deque(maxlen=HELD_MAX)
        # What len() has said: with all sites, and in this epoch.
        self._full_length = 0
        self._lengths: set[int] = set()
        self._doubt = ""        # the notice for the end of this epoch
        # Of this process: the batches of its first step, and whether the others doubt them.
        self._first_batches = 0
        self._is_doubted = False
        super().__init__(self._run_host, data, **options)

    def __getattr__(self, name: str) -> Any:
        """What the script has added to its DataLoader, such as `num_batches`."""
        if name.startswith("_") or not hasattr(self._given, name):
            raise AttributeError(f"the run's loader has no attribute '{name}'")
        return getattr(self._given, name)

    def planned_length(self) -> int:
        """With all sites of the spec; 0 without a length."""
        with contextlib.suppress(TypeError):
            return self.length_for(self._feeds.peers.group.planned_readers)
        return 0

    def __len__(self) -> int:
        loaders = self._feeds.loaders
        if self._feeds.position.kind is None or loaders.is_planning:
            loaders.length_asked = True
            self._full_length = self.length_for(self._feeds.peers.group.planned_readers)
            return self._full_length
        loaders.length_followed = True
        self._lengths.add(length := super().__len__())
        return length

    def _check_length(self) -> None:
        """Where the script leaves a pass. It counts nothing, for one rank alone may ask len()."""
        book = self._book
        if not (isinstance(book, Dealer) and book.is_open and self is self._feeds.loaders.lead):
            return
        trained, rest = self.position - self._taken, book.remaining() or 0
        reach = 0 if book.owes_rest else min(max(book.step_batches, 1), rest)
        if any(0 <= each - trained < reach for each in {self._full_length, *self._lengths} - {0}):
            self._doubt = (
                f"the script has left an epoch after {trained} of {self.position + rest} batches, "
                "which len(loader) gave with more ranks. If it counts to that length, it skips "
                "samples, and the report does not count them. Write `for batch in loader`")

    def _close(self) -> None:
        self._check_length()
        super()._close()

    def end_epoch(self) -> None:
        """A script that leaves its loop instead has a limit of its own."""
        self._check_length()
        if self._doubt:
            self._tell("epoch_cut_short", self._doubt)
        self._lengths.clear()

    @property
    def trains(self) -> bool:
        """Whether the steps train on this loader."""
        loaders = self._feeds.loaders
        return self is (loaders[0] if loaders and loaders.lead is None else loaders.lead)

    @property
    def _has_more(self) -> bool:
        return self._book.is_open and self._book.remaining() != 0

    def _is_wrapped(self) -> bool:
        """Tells whether a function that has returned takes the batches, and so may hold some."""
        return not any(frame.f_code is self._asker for frame in _frames())

    def samples_ahead(self) -> int:
        """Counts the samples that a wrapper holds. Batches before a restart count as whole ones."""
        ahead = self._feeds.loaders.course.ahead
        batches = ahead.surplus
        if not batches or ahead.plain or not self._is_wrapped():     # the loop has skipped them
            return 0
        known = list(self._sizes)[-batches:]
        return sum(known) + (batches - len(known)) * max(known, default=0)

    def state_dict(self) -> dict[str, Any]:
        """Batches behind the last average count for the next step, also at a restarted site."""
        return {**super().state_dict(), **({"taken": self._taken} if self._taken else {})}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._taken = state.get("taken", 0)

    def _check_first_step(self) -> None:
        """Collective. The others cannot know the portion of a site that enters, so it gives way."""
        expected = self._feeds.loaders.first_steps.pop(self, None)
        if expected and self.ends_apart(expected, self._taken):
            self._give_way()

    def _give_way(self) -> None:
        self._feeds.peers.group.drop_out(
            "this site has its own batches, and the pass is too near its end to deal them. "
            "The site enters again by itself")

    def _advance(self, iterator: Pass) -> bool:
        self._check_answered(self._taken + 1)
        return super()._advance(iterator)

    def has_next(self) -> bool:
        self._check_answered(self._taken)
        return super().has_next()

    def _check_answered(self, taken: int) -> None:
        """Gives way before this site asks for rows while the others have ended their step."""
        expected, book = self._feeds.loaders.first_steps.get(self), self._book
        if expected and taken > expected.batches and isinstance(book, Sharer) and not (
                book.is_sure()):
            self._give_way()

    def _expect_second_step(self) -> None:
        """With its first batch. The others take the first step for a whole one."""
        self._is_doubted = False
        if self.position > 1 and (left := self._book.remaining()) is not None:
            self._feeds.loaders.first_steps[self] = FirstStep(
                self._recipe.units, self._first_batches, left + 1)

    def _check_short_step(self, taken: int, skips: bool) -> None:
        """Only the script knows by what it divides its loss, so nothing can mend such a step."""
        course = self._feeds.loaders.course
        if not (course.before_first or course.maybe_short):
            return
        index = self._feeds.loaders.index(self)
        is_aligned = taken <= self.position and not self.position % taken
        for step in [each for each in course.maybe_short if each[0] == index]:
            _, batches, end = step
            was_short = is_aligned and not skips and batches < taken and not end % taken
            # A step at the border of two passes does not show the accumulation.
            if was_short or (self._has_more and taken <= self.position):
                course.maybe_short.remove(step)
            if was_short:
                self._host.notice("short_step", (
                    f"site {self._feeds.peers.group.name} began with a step of {batches} batches "
                    f"instead of {taken}. If the script divides its loss by {taken}, their "
                    "samples have counted too little. A restored position may be of another "
                    "accumulation: count the batches since the last step"))
        if index in course.before_first:
            course.before_first.remove(index)
            if taken < self.position and self._has_more:
                course.maybe_short.append([index, taken, self.position])

    def end_step(self, hooks: GradHooks) -> None:
        """At each average."""
        if self._taken:
            self._is_doubted = not self._first_batches and self in self._feeds.loaders.first_steps
            self._check_first_step()
        self._feeds.loaders.first_steps.pop(self, None)
        taken, early, again = self._taken, self._early, self._again
        self._taken = self._early = self._again = 0
        self._computed_before = False
        course, in_steps = self._feeds.loaders.course, self._feeds.position.kind == STEPS
        if not taken:
            if in_steps and self.trains and not self._book.is_open:
                course.ahead.run_empty()
            return
        # A pass's last step may be short, but a wrapper that outlasts the pass fills up only once.
        fills = in_steps and course.ahead.first is None and self._book.is_open
        if self.trains and (self._has_more or fills):
            wrapped = (course.ahead.usual is None and self is self._feeds.loaders.lead
                       and self._is_wrapped())
            if lost := course.ahead.step(taken + again, early + again, wrapped):
                course.lost += lost * self._recipe.units
                self._host.notice("samples_missing", (
                    "the script reads batches ahead, and a restart has lost those that it held. "
                    "The report counts them. To read ahead safely, give run.loader num_workers"))
            if course.ahead.restarted and course.ahead.varies:
                course.ahead.restarted = False
                self._doubt_wrapper()
        if self.trains:
            held = course.ahead.held
            course.held = list(self._recent)[-held:] if 0 < held <= len(self._recent) else []
            if course.ahead.usual is None and not again and taken > held:
                taken -= held       # a wrapper has filled up
        skips = hooks.has_fewer_passes(taken)
        self._first_batches = self._first_batches or taken
        self._check_short_step(taken, skips)
        self.count_step(taken, skips=skips)

    def _doubt_wrapper(self) -> None:
        """After a restart inside a pass, if the steps do not show what a wrapper holds."""
        asker = self._asker
        if asker and self._is_wrapped() and _may_hold(asker):
            self._host.notice("batches_held", (
                f"the steps take varying numbers of batches through {asker.co_name}(). If it keeps "
                "some for the next step, the restart has lost those, and the report does not count "
                "them. Keep them in state=, or read ahead with num_workers of run.loader"))

    def _held(self, resumes: bool) -> list[Any]:
        """With the first batch of an iterator: those that the script held before a restart."""
        course, kind = self._feeds.loaders.course, self._feeds.position.kind
        if not self.trains:
            return []
        held = course.held if resumes and kind == EPOCHS else []
        # A loop over steps may keep its wrapper from pass to pass, but a new process has a new one.
        if resumes or kind == EPOCHS or self._asker is None:
            # What a site held when it left was counted then.
            counted = course.ahead.held and isinstance(self._feed, IndexedFeed)
            continues = resumes or (kind == STEPS and self._restored_at_end
                                    and not course.ahead.began_as_usual)
            course.ahead.begin(restarted=continues and not held and not counted)
            self._early = 0     # the rest of an accumulation in the last pass was not read ahead
        self._asker = next((frame.f_code for frame in _frames() if not str(
            frame.f_globals.get("__name__")).startswith(("viaduct.", "tqdm"))), None)
        self._recent.clear()
        self._recent.extend(held)
        self._again = len(held)
        feed = self._feed
        return [feed.again(*each) for each in held] if isinstance(feed, IndexedFeed) else []

    def __iter__(self) -> Iterator[Any]:
        early = self._feeds.position.kind is None     # iter() may precede run.steps()
        if not early:
            self._feeds.opened(self)
        self._doubt = ""
        if self._feeds.is_epoch_trained:
            return _Batches(self._feeds.no_batches(self), self)
        return _Batches(self._counted(super().__iter__(), early), self)

    def _counted(self, batches: Iterator[Batch], early: bool) -> Generator[Batch, None, None]:
        if early and self._feeds.position.kind != EPOCHS:
            self._feeds.opened(self)
        with self._feeds.dealing():
            for index, batch in enumerate(batches):
                self._sizes.append(self.samples - self._run_host.samples)
                self._feeds.took(self._sizes[-1])
                again = [] if index else self._held(resumes=self.position > 1)
                if self._is_doubted:
                    self._expect_second_step()
                self._taken += 1
                self._early += not (self._feeds.has_computed or self._computed_before)
                if isinstance(self._feed, IndexedFeed):
                    self._recent.append(self._feed.newest)
                self.position -= len(again)
                while again:
                    yield again.pop(0)
                    self.position += 1
                self._feeds.delivered(batch)
                yield batch
        self._restored_at_end = self._asker is None
        self._check_first_step()
        self._computed_before |= self._feeds.has_computed and self._feeds.position.kind != EPOCHS
        self._feeds.ended(self)
