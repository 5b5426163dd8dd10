"""The ends of rounds with `overlap` or top-k: a change departs, lands, and is merged.

It is merged a fixed number of steps after its departure. It lands then, or before an earlier
exchange, because one round is open at a time. So the speed of the link changes no bit.

No seal lies between departure and merge. A restart goes back to the seal that the change named, and
repeats those steps. To seals, the journal and meetings, all this is one slow exchange.

- Before the merge, a site cannot know which of its two seals is the committed one. A third slot
  would save at most `overlap` steps.
- A checkpoint is a seal right after a merge. To end that round without overlap would make the
  weights depend on `checkpoint.every`.
- The last exchange after a `break` is the plain mean of the weights, because the script may have
  loaded its best weights.
"""
from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from ...common.local_steps.late_outer import LateOuter
from ...common.settings import Settings
from ...common.tensors.local_shards import reshard
from ..data.loader import Loader
from ..notices import Notices
from ..progress import Progress
from .communicator import Communicator
from .exchange.group import Group, Pending, Result
from .exchange.topk_exchange import CODED
from .merges.companion_merge import Look
from .notes import BufferList
from .sites import drift
from .weights import Weights

WAYS_OUT = {
    "gather": "Call run.mean() and run.gather() seldom, or later in a round",
    "agree": "Give run.loader a lookahead of more batches than those steps take"}


def is_plain(merge: Result) -> bool:
    """By the notes, so that a site that follows makes the same outer step."""
    return any(each.get("plain") for each in merge.readers.values())


def is_long(merge: Result) -> bool:
    """Likewise. The estimates of unequal sites may differ, and some ranks may have none."""
    return all(each.get("long_run") for each in merge.readers.values())


@dataclasses.dataclass
class Flight:
    """A change between its departure and its merge."""

    pending: Pending
    merge_step: int
    marks: list[Any]        # of the loaders
    look: Look
    buffers: dict[str, int]     # their checksums at the departure; none at the first site
    result: Result | None = None


class Overlap:
    """All methods are collective."""

    def __init__(self, settings: Settings, outer: LateOuter, *, group: Group, comm: Communicator,
                 weights: Weights, loaders: Sequence[Loader], progress: Progress,
                 notices: Notices) -> None:
        self._settings, self._outer, self._weights = settings, outer, weights
        self._group, self._comm, self._loaders = group, comm, loaders
        self._progress, self._notices = progress, notices
        self._kind = CODED if settings.density else "merge"
        self._flight: Flight | None = None
        self._told = False

    @property
    def in_flight(self) -> bool:
        return self._flight is not None

    @property
    def is_merge_due(self) -> bool:
        return self._flight is not None and self._progress.step >= self._flight.merge_step

    @property
    def has_just_merged(self) -> bool:
        """The weights are as near to the common ones as they get."""
        return not self._flight and self._outer.steps == self._outer.merged_steps

    def note_length(self, steps: int | None, is_exact: bool) -> None:
        """After a step, before its seal. steps: of the whole run, if they are known."""
        self._outer.plan(int(steps or 0), is_exact)

    def end_due_round(self) -> None:
        """At a boundary, after its seal. Sites go and come only where all have equal weights."""
        progress = self._progress
        delay = 0 if self._comm.newcomers else self._outer.delay(progress.step)
        if delay:
            self._depart(progress.step + delay)
        else:
            self._exchange(self._kind, last=False)

    def merge(self, plain: bool = False) -> None:
        """The change that is in flight, if there is one."""
        if flight := self._flight:
            result, self._flight = self._group.again(flight.pending, self._land(flight)), None
            reshard(self._group.site.model)
            self._apply(result, False, flight.look, flight.buffers, plain)

    def settle(self, plain: bool = False) -> None:
        """Afterwards all sites have the common weights. plain: as in LateOuter.apply()."""
        self.merge(plain)
        if self._outer.is_open:
            self._exchange(self._kind, last=False, plain=plain)

    def end_pass(self, is_last: bool) -> None:
        """After an epoch or a loop, where the script may evaluate or save its model."""
        if self._outer.is_open:
            self.settle(self._outer.wants_mean(self._progress.step, is_last))
            self._outer.passes += 1

    def settle_last(self) -> None:
        """The plain mean of the weights, which the script may have loaded. It has what a change
        in flight brings, so that is not merged too."""
        if self._flight:
            self._land(self._flight)
        self._flight = None
        self._outer.drop_residual()
        self._exchange("merge", last=True)

    def tell_of_unsent(self) -> None:
        """At the end. The train loss can be far better than the model that the run leaves."""
        settings = self._settings
        if not settings.density or not settings.local:
            return
        rounds, needed = self._progress.step // settings.local.every, 1 / settings.density
        advice = "Evaluate them" if rounds > needed else (
            f"They may be much worse: the run is as long as {rounds} rounds, and needs more than "
            f"{needed:.0f}. Raise sync.between.density, or use int4")
        self._notices.tell("changes_not_sent", "the train loss is that of each site's own weights. "
                           f"The final weights lack what top-k has not sent. {advice}")

    def _make_way(self, kind: str) -> None:
        """Before another exchange between the sites, if the change has not landed."""
        if not self._told and kind in WAYS_OUT:
            self._told = True
            self._notices.tell("overlap_cut_short", (
                "the sites stand still in spite of sync.between.overlap, because an exchange must "
                f"wait for the change that is crossing. {WAYS_OUT[kind]}"))
        if self._flight:
            self._land(self._flight)

    def _buffers(self) -> tuple[BufferList, bytes]:
        reshard(self._group.site.model)
        return self._weights.buffers.pack(whole=True) if self._group.leads else ([], b"")

    def _exchange(self, kind: str, last: bool, plain: bool = False) -> None:
        listed, data = self._buffers()
        look, fields = self._weights.end_round(self._outer, last)
        if self._outer.is_long_run(self._progress.step):
            fields["long_run"] = True
        if plain:
            fields["plain"] = True
        changes = self._outer.depart(trains_on=False, coded=kind == CODED, last=last)
        result = self._comm.exchange(kind, fields={**fields, "buffers": listed},
                                     data=data, values=changes)
        del changes
        self._apply(result, last, look, {}, is_plain(result))
        self._outer.unsettled = False

    def _apply(self, result: Result, last: bool, look: Look, buffers: dict[str, int],
               plain: bool) -> None:
        room = self._outer.room_for(result.used)
        with self._weights.merging(self._outer, look, result) as judged:
            self._outer.apply(self._weights.mean_change(judged, room), last, plain, is_long(result))
            del room
            if not self._outer.steps:
                self._weights.take_buffers(judged)
            elif buffers and not judged.faults:
                # They are some steps old, but a codebook must not drift for ever.
                self._weights.buffers.take(next(iter(result.sites.values())), then=buffers)

    def _depart(self, merge_step: int) -> None:
        outer, progress = self._outer, self._progress
        marks = [loader.depart() for loader in self._loaders]
        listed, data = self._buffers()
        look, fields = self._weights.end_round(outer)
        fields["buffers"] = listed
        if outer.is_long_run(progress.step):
            fields["long_run"] = True
        if drift.is_due(progress.step, max(progress.compared_step, outer.checked_step)):
            fields["first"] = self._weights.sound_digest(progress.step, outer.common)
            outer.checked_step = progress.step
        changes = outer.depart(trains_on=True, coded=self._kind == CODED)
        pending = self._comm.begin(self._kind, fields=fields, data=data, values=changes,
                                   make_way=self._make_way)
        self._flight = Flight(pending, merge_step, marks, look,
                              {} if self._group.leads else self._weights.buffers.checksums())

    def _land(self, flight: Flight) -> Result:
        if flight.result:
            return flight.result
        result = flight.result = self._comm.finish(flight.pending)
        self._comm.confirm(result, flight.marks)
        digests = {site: note.fields["first"] or {} for site, note in result.sites.items()}
        if drift.differing(digests) or any(name not in digests for name, _ in self._group.members):
            self._outer.unsettled = True
        return result
