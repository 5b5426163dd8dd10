"""Lets the schedules of a loop over epochs follow its samples, and says if they end apart.

Nothing here is collective. All follows from the sealed state, so the ranks decide alike, and so
does a restart. While the run goes as planned, it only watches.
"""
from __future__ import annotations

import dataclasses
import functools
import itertools
import math
import zlib
from collections.abc import Callable, Mapping

import torch

from ..data.loader import Loader
from ..notices import Notices
from ..position import EPOCHS, STEPS, Position
from ..progress import Progress
from ..sync.exchange.group import Group
from ..sync.gradients.grad_hooks import flat
from . import schedulers
from .loader_set import LoaderSet
from .schedule_policy import Track, is_far


class Schedules:
    """has_step_limit: whether the calling script leaves its loop at a count of steps."""

    def __init__(self, named: Mapping[str, object], *, position: Position, progress: Progress,
                 loaders: LoaderSet, group: Group, notices: Notices,
                 has_step_limit: Callable[[], bool]) -> None:
        self._named, self._position, self._progress = named, position, progress
        self._loaders, self._group, self._notices = loaders, group, notices
        self._has_step_limit = has_step_limit
        self._found: list[schedulers.Scheduler] = []
        self._optimizer: torch.optim.Optimizer | None = None
        self._declared: tuple[float, int] | None = None
        self._is_first = True       # boundary of this loop in this process
        self._rate: object = None
        self._reads_progress = self._has_told = False

    def declare(self, epochs: float, steps: int) -> None:
        """A framework's length. epochs 0: steps decide. steps 0: it has not planned them."""
        self._declared, self._loaders.length_asked = (epochs, steps), True

    @property
    def _epochs(self) -> float:
        return self._declared[0] if self._declared else self._position.count or 0

    def moved_place(self) -> float | None:
        """The place, if the planned steps no longer say where the epochs end."""
        loaders = self._loaders
        has_length = bool(loaders) and loaders[0].fraction() is not None
        return self.place() if self._epochs and loaders.course.off_plan and has_length else None

    def place(self) -> float:
        """The epochs that are read, with the batches that the script holds."""
        lead = self._loaders.lead
        return self._position.at + (lead is not None and lead.fraction() or 0.0)

    def fraction(self) -> float:
        """Of the loop, before the present step."""
        position, course = self._position, self._loaders.course
        if not position.loop:
            return 0.0
        count = self._epochs or position.count
        if not count:
            raise RuntimeError("run.progress needs a loop with a count: run.epochs(N) or "
                               "run.steps(N).")
        self._reads_progress = True
        if position.kind != EPOCHS or self._loaders.lead is None:
            return min(position.at / count, 1.0)
        place = self.place() if self._progress.due else course.place
        farthest = course.farthest if course.loop == position.loop else 0.0
        return min(max(place, farthest, position.at) / count, 1.0)

    def loop_begins(self) -> None:
        """Before anything is restored."""
        self._release()
        self._found, self._is_first = schedulers.find(self._named.values()), True
        self._optimizer = next((each for each in flat(self._named.values())
                                if isinstance(each, torch.optim.Optimizer)), None)

    def _release(self) -> None:
        for each in self._found:
            each.release()

    def boundary(self) -> None:
        """After its seal and its meeting, so a restart and a new site come through here too."""
        position, course, lead = self._position, self._loaders.course, self._loaders.lead
        if self._group.lacks_sites or any(each.portions for each in self._loaders):
            course.off_plan = True
        course.has_ended, course.unread = False, 0
        if course.loop != position.loop:
            course.loop, course.tracks, course.epoch, course.samples = position.loop, [], -1, 0
        in_pass, course.epoch, course.place = course.epoch == position.at, position.at, self.place()
        course.farthest = max(course.place, course.farthest if in_pass else 0.0)
        if position.kind != EPOCHS or not self._epochs:
            return
        if lead is None or lead.fraction() is None:
            if course.off_plan and (lead is None or lead.dataset is not None):  # not run.sources
                self._without_length(in_pass)
            return
        if self._is_first:
            self._begin(lead)
        for index, (scheduler, track) in enumerate(zip(self._found, course.tracks)):
            self._watch(scheduler, track, lead, in_pass)
            if course.off_plan and track.per_epoch and (track.total or not course.step_limit):
                scheduler.take_over(functools.partial(self._step, index))
        if course.off_plan and not self._has_told:
            self._check_own_rate(lead, in_pass)

    def _without_length(self, in_pass: bool) -> None:
        """Nothing shows how far the epoch is. A schedule at least stays at its end."""
        course = self._loaders.course
        if self._is_first:
            self._is_first, course.step_limit = False, self._has_step_limit()
        if self._rate_moves(in_pass) and not course.step_limit:
            self._tell_once("schedule_by_steps", (
                "the sites or batches are not as planned, so an epoch may have other steps. These "
                "data have no length, and the schedule of the learning rate cannot follow their "
                "samples. To let it end with the training, loop with run.steps(N)"))
        for each in self._found:
            if each.end > self._epochs and each.made <= each.end:
                each.take_over(each.step_until_end)

    def _rate_moves(self, in_pass: bool) -> bool:
        """By steps. A script that reads the progress may only print it."""
        before = self._rate
        self._rate = rate = self._optimizer and self._optimizer.param_groups[0].get("lr")
        return (in_pass and isinstance(rate, float) and isinstance(before, float) and rate != before
                and (rate < 0 or not self._reads_progress))

    def _begin(self, lead: Loader) -> None:
        course, self._is_first = self._loaders.course, False
        saved = course.tracks if len(course.tracks) == len(self._found) else []
        course.tracks = [self._track(scheduler, old, lead)
                         for scheduler, old in itertools.zip_longest(self._found, saved)]
        course.epochs, course.step_limit = self._epochs, self._has_step_limit()
        if course.samples != lead.pass_samples():       # a resume has added data
            course.samples, course.farthest = lead.pass_samples(), course.place

    def _track(self, scheduler: schedulers.Scheduler, old: Track | None, lead: Loader) -> Track:
        """A resumed script, or that of another site, may have sized the schedule otherwise."""
        course, sizes = self._loaders.course, scheduler.sizes()
        track = Track(scheduler.made, scheduler.made, course.place,
                      zlib.crc32(repr((scheduler.name, sizes)).encode()),
                      resized=bool(course.off_plan and course.place and sizes))
        if old is None:
            return track
        if old.mark == track.mark and course.epochs == self._epochs:
            return old
        if old.per_epoch and track.resized:     # else the next steps show its size
            track.calls = old.calls
            track.size(sizes, scheduler.end, self._epochs, self._epoch_steps(lead)[:1], False)
        if old.mark == track.mark and not track.total:
            return dataclasses.replace(old, total=0)
        if old.total and track.resized and not track.total:
            track.total = scheduler.end or (self._declared[1] if self._declared else 0)
            track.per_epoch = track.total / self._epochs
        return track

    def _watch(self, scheduler: schedulers.Scheduler, track: Track, lead: Loader,
               in_pass: bool) -> None:
        course, calls = self._loaders.course, scheduler.made - track.made
        if in_pass and not track.is_decided:
            track.streak, track.calls = (track.streak + 1, calls) if calls > 0 else (0, 1)
            if track.streak:
                track.size(scheduler.sizes(), scheduler.end, self._epochs, self._epoch_steps(lead),
                           course.length_heard or self._declared is not None)
        if track.resized and track.per_epoch:
            track.resized = False
            if not course.step_limit:
                track.due, track.place = course.place * track.per_epoch, course.place
                with self._loaders.planning():
                    scheduler.jump_to(math.floor(track.due))
        track.made = scheduler.made
        if not course.off_plan or not (track.streak or track.per_epoch):
            track.due, track.place = track.made, course.place

    def _epoch_steps(self, lead: Loader) -> list[float]:
        """By the plan; and for a script that has counted the ranks that are here."""
        if self._declared and self._declared[1]:
            return [self._declared[1] / self._epochs]
        return [max(lead.length_for(readers), 1) / max(lead.step_batches, 1)
                for readers in (self._group.planned_readers, len(self._group.readers))]

    def _step(self, index: int) -> None:
        """In place of the scheduler's step()."""
        course, scheduler = self._loaders.course, self._found[index]
        target = scheduler.made + 1
        if self._position.kind == EPOCHS:
            track, place = course.tracks[index], self.place()
            by_samples = track.advance(scheduler.made, place, self._epochs)
            if course.step_limit:       # steps or samples may end the run
                by_samples = min(max(target, math.floor(track.due) - track.calls + 1), track.total)
                if target > track.total and is_far(place * track.per_epoch, track.total):
                    self._tell_once("schedule_unfinished", (
                        f"{scheduler.name} has reached its end after {place:.1f} of "
                        f"{self._epochs:g} epochs, and the learning rate stays there. The schedule "
                        "has counted steps, because the loop has a `break` at a count of them. "
                        "Without that, it follows the samples"))
            is_one_cycle = track.per_epoch * self._epochs < 2 * scheduler.end
            target = min(by_samples, scheduler.end) if is_one_cycle else by_samples
        with self._loaders.planning():
            scheduler.step_to(target)

    def _check_own_rate(self, lead: Loader, in_pass: bool) -> None:
        loaders, course = self._loaders, self._loaders.course
        if (not self._rate_moves(in_pass) or course.step_limit or loaders.tell_length()
                or any(track.per_epoch or track.streak == 1 for track in course.tracks)
                or (loaders.length_followed and not loaders.length_asked)):
            return
        per_epoch = self._epoch_steps(lead)[0]
        made = self._progress.step - self._position.first_steps[self._position.loop - 1]
        if is_far(made + (self._epochs - course.place) * per_epoch, self._epochs * per_epoch):
            self._tell_once("schedule_by_steps", (
                f"the run has made {made} steps for the samples of {course.place * per_epoch:.0f} "
                "planned ones, because its sites or batches are not as planned. If the script's "
                "schedule of the learning rate counts steps, it does not end with the epochs. "
                "Compute the rate from run.progress"))

    def _tell_once(self, kind: str, text: str) -> None:
        if not self._has_told:
            self._has_told = True
            self._notices.tell(kind, text)

    def leave(self) -> None:
        """A script that stops early has its reasons, unless its planned steps are over."""
        self._release()
        position, course = self._position, self._loaders.course
        if course.has_ended:        # a restart from the last seal
            return
        course.has_ended = True
        if not position.broke and position.kind is None:
            for each in self._found:
                if each.end and each.made and is_far(each.made, each.end, course.off_plan):
                    self._notices.tell("schedule_unfinished", (
                        f"the training has ended at step {each.made} of its schedule of the "
                        f"learning rate, but {each.name} has {each.end} steps. Size it from the "
                        "loop's count and from len() of run.loader"))
        elif position.loop == 1:
            for each, track in zip(self._found, course.tracks):
                if self._ends_at_total(track) and is_far(each.made, track.total):
                    self._notices.tell("schedule_unfinished", (
                        "the script has stopped after its planned steps, but its schedule has "
                        f"followed the samples: {each.name} is at step {each.made} of "
                        f"{track.total}. Let the epochs end the loop, or use run.steps(N)"))
        if course.off_plan:
            self._count_unread()

    def _ends_at_total(self, track: Track) -> bool:
        """A script may not count the steps that its loss scale has skipped."""
        planned, made = track.total // track.calls, self._progress.step + self._progress.averaged
        return 0 < planned <= made <= 1.01 * planned + 1

    def _count_unread(self) -> None:
        """Steps that were computed from a number of epochs cover fewer with fewer ranks."""
        position, loaders, course = self._position, self._loaders, self._loaders.course
        if (position.broke or position.kind) and any(map(self._ends_at_total, course.tracks)):
            read, wanted, samples = course.read, course.epochs, course.samples
        elif (position.last_kind == STEPS and position.loop == 1 and not position.broke
              and course.length_heard and loaders and loaders[0].fraction() is not None):
            read = loaders[0].epoch + (loaders[0].fraction() or 0)
            samples = loaders[0].pass_samples()
            wanted = position.at / self._epoch_steps(loaders[0])[0]
            wanted = round(wanted) if abs(wanted - round(wanted)) < 0.02 * wanted else 0
        else:
            return
        if read < 0.9 * wanted:
            course.unread = round((wanted - read) * samples)
            self._notices.tell("samples_missing", (
                f"the script has made the steps that it planned for {wanted:g} epochs, but its "
                f"ranks have read only {read:.2f}. The report counts {course.unread} samples as "
                "missing. To read all, let the epochs end the loop"))

    def averaged(self) -> None:
        """A `break` closes the pass, which then no longer shows its place."""
        if self._loaders.course.tracks:
            self._loaders.course.read = self.place()
