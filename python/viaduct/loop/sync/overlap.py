"""The ends of rounds with `overlap` or top-k: a change departs, lands, and is merged.

It is merged a fixed number of steps after its departure. It lands then, or before an earlier
exchange, because one round is open at a time. So the speed of the link changes no bit.

No seal lies between departure and merge. A restart goes back to the seal that the change named, and
repeats those steps. To seals, the journal and meetings, all this is one slow exchange.
"""
from __future__ import annotations

import dataclasses
from typing import TYPE_CHECKING, Any

from ..mesh import models
from . import drift
from .group import Given, Heard
from .late_outer import LateOuter
from .topk_exchange import CODED

if TYPE_CHECKING:
    from ..steps import Steps

WAYS_OUT = {
    "gather": "Call run.mean() and run.gather() seldom, or later in a round",
    "agree": "Give run.loader a lookahead of more batches than those steps take"}


@dataclasses.dataclass
class Flight:
    """A change between its departure and its merge."""

    given: Given
    merge_step: int
    marks: list[Any]        # of the loaders
    heard: Heard | None = None


class Rounds:
    """All methods are collective."""

    def __init__(self, steps: Steps, outer: LateOuter) -> None:
        self._steps, self._team, self.outer = steps, steps.team, outer
        self._kind = CODED if steps.settings.density else "merge"
        self._flight: Flight | None = None
        self._told = False

    @property
    def in_flight(self) -> bool:
        return self._flight is not None

    @property
    def has_just_merged(self) -> bool:
        """The weights are as near to the common ones as they get."""
        return not self._flight and self.outer.steps == self.outer.merged_steps

    def end_due_round(self) -> None:
        """At a boundary, after its seal. Sites go and come only where all have equal weights."""
        progress = self._steps.progress
        delay = 0 if progress.newcomers else self.outer.delay(progress.step)
        if delay:
            self._depart(progress.step + delay)
        else:
            self._exchange(self._kind, last=False)

    def merge_if_due(self) -> None:
        """At a boundary."""
        if self._flight and self._steps.progress.step >= self._flight.merge_step:
            self._merge()

    def settle(self) -> None:
        """Afterwards all sites have the common weights."""
        if self._flight:
            self._merge()
        if self.outer.is_open:
            self._exchange(self._kind, last=False)

    def settle_last(self) -> None:
        """The plain mean of the weights, which the script may have loaded. It has what a change
        in flight brings, so that is not merged too."""
        self._land()
        self._flight = None
        self.outer.drop_residual()
        self._exchange("merge", last=True)

    def tell_of_unsent(self) -> None:
        """At the end. The train loss can be far better than the model that the run leaves."""
        settings = self._steps.settings
        if not settings.density or not settings.local:
            return
        rounds, needed = self._steps.progress.step // settings.local.every, 1 / settings.density
        advice = "Evaluate them" if rounds > needed else (
            f"They may be much worse: the run is as long as {rounds} rounds, and needs more than "
            f"{needed:.0f}. Raise sync.between.density, or use int4")
        self._steps.notice("changes_not_sent", "the train loss is that of each site's own weights. "
                           f"The final weights lack what top-k has not sent. {advice}")

    def make_way(self, kind: str) -> None:
        """Before another exchange between the sites."""
        flight = self._flight
        if flight and not flight.heard and not self._told and kind in WAYS_OUT:
            self._told = True
            self._steps.notice("overlap_cut_short", (
                "the sites stand still in spite of sync.between.overlap, because an exchange must "
                f"wait for the change that is crossing. {WAYS_OUT[kind]}"))
        self._land()

    def _buffers(self) -> tuple[list[Any], bytes]:
        models.reshard(self._team.site.model)
        return self._steps.weights.buffers.pack(whole=True) if self._team.leads else ([], b"")

    def _exchange(self, kind: str, last: bool) -> None:
        listed, data = self._buffers()
        changes = self.outer.depart(trains_on=False, coded=kind == CODED)
        heard = self._steps.exchange(kind, {"buffers": listed}, data, changes, True)
        del changes
        self._apply(heard, last)
        self.outer.unsettled = False

    def _apply(self, heard: Heard, last: bool) -> None:
        room = self.outer.room_for(heard.used)
        self.outer.apply(self._team.mean(heard, room, heard.total_weight), last)
        if not self.outer.steps:        # else they would undo this site's newer ones
            self._steps.weights.take_buffers(heard)

    def _depart(self, merge_step: int) -> None:
        steps, outer, progress = self._steps, self.outer, self._steps.progress
        marks = [loader.depart() for loader in steps.loaders]
        listed, data = self._buffers()
        said: dict[str, Any] = {"buffers": listed}
        if drift.is_due(progress.step, max(progress.compared_step, outer.checked_step)):
            said["first"] = steps.weights.sound_digest(progress.step, outer.common)
            outer.checked_step = progress.step
        changes = outer.depart(trains_on=True, coded=self._kind == CODED)
        self._flight = Flight(steps.give(self._kind, said, data, changes), merge_step, marks)

    def _land(self) -> None:
        steps, flight = self._steps, self._flight
        if not flight or flight.heard:
            return
        heard = flight.heard = steps.take(flight.given)
        for i, (loader, mark) in enumerate(zip(steps.loaders, flight.marks)):
            loader.confirm({who: each["loaders"][i] for who, each in heard.readers.items()}, mark)
        digests = {site: note.fields["first"] or {} for site, note in heard.sites.items()}
        if drift.differing(digests) or any(name not in digests for name, _ in self._team.members):
            self.outer.unsettled = True

    def _merge(self) -> None:
        self._land()
        assert self._flight and self._flight.heard
        heard, self._flight = self._team.again(self._flight.given, self._flight.heard), None
        models.reshard(self._team.site.model)
        self._apply(heard, last=False)
