"""`train.on_spike: rollback`: after a loss spike, all ranks return to what they had learned before.

The script does not notice. Its steps, schedules and loaders go on, so the batches in between are
skipped. The copies are part of each seal, and an exchange decides, so a kill changes no bit.

A return to a checkpoint would make the result depend on time, kills and pruning, which decide which
ones exist. The step does not go back, because epochs and the counters of frameworks tie it to the
data. The copies include the optimizers, because a spike inflates Adam's second moments for
thousands of steps.
"""
from __future__ import annotations

import math
import socket
from collections.abc import Iterable, Mapping
from typing import Any, TypedDict

from ...common.local_steps.late_outer import LateOuter
from ...common.local_steps.watch import norms
from ...common.tensors.local_shards import reshard
from ...errors import TrainingError
from ..notices import Notices
from ..position import Position
from ..progress import Progress
from ..sync.communicator import Communicator
from ..sync.counts.epoch_loss import LossWindow
from ..sync.counts.metrics import Metrics
from ..sync.equality import by_notes
from ..sync.exchange.group import Group
from ..sync.merges import mending
from ..sync.merges.health import ADVICE, first_not_finite, place_of, read_norms, send_away
from ..sync.notes import ReaderFields
from ..sync.overlap import Overlap
from ..sync.sites.health_policy import MOST_STRIKES
from ..sync.sites.roster import ROLLBACK
from ..sync.weights import Weights
from .learned import Copy, Learned
from .spike_policy import LEAST_WINDOWS, WINDOW_STEPS, Past, Spikes, Window

COPY_STEPS = 50     # between two copies. The older one counts, for a spike begins unseen.
MOST_TRIES = 30     # from one copy


class Point(TypedDict):
    """To which the run can return."""

    step: int
    common_step: int    # of the common weights; with overlap, the round's departure
    samples: int        # that were trained until then, and not skipped
    past: Past
    tries: int
    who: list[object]
    copy: Copy


class Rollback:
    """check() and end() are collective."""

    def __init__(self, learned: Learned, named: Mapping[str, object], *, group: Group,
                 comm: Communicator, weights: Weights, metrics: Metrics, position: Position,
                 progress: Progress, notices: Notices) -> None:
        self._learned, self._named, self._weights = learned, named, weights
        self._group, self._comm, self._metrics = group, comm, metrics
        self._position, self._progress, self._notices = position, progress, notices
        self._who: list[object] = [group.name, group.site.rank, group.site.size]
        self._spikes = Spikes()
        self._points: list[Point] = []      # the older first
        self._checked_step = self._window_step = self._copied_step = self._windows = 0
        weights.before_step = self._before_step
        comm.points = lambda: self._points

    def _before_step(self, names: Iterable[str]) -> None:
        for point in self._points:
            Learned.add(point["copy"], names, self._weights.parameters)

    def begin(self) -> None:
        """At a boundary, when the sites have compared their weights."""
        if not self._points:
            self._checked_step = self._window_step = self._progress.step
            self._copy()

    def _copy(self) -> None:
        self._copied_step = self._progress.step
        outer = self._weights.outer
        del self._points[:-1]
        self._points.append({
            "common_step": self._copied_step - (outer.steps if outer else 0),
            "step": self._copied_step, "samples": self._comm.samples - self._comm.skipped,
            "past": dict(self._spikes.past), "tries": 0, "who": list(self._who),
            "copy": self._learned.take()})

    def check(self, overlap: Overlap | None, at_once: bool) -> None:
        """Where no change is in flight. at_once: the weights are about to be used."""
        step, health = self._progress.step, self._weights.health
        is_whole = step - self._window_step >= WINDOW_STEPS
        needed = "a round of local steps has failed" if health and health.needs_rollback else ""
        if self._comm.roster.recorded(ROLLBACK, self._group.name, self._copied_step, step):
            needed = "the recorded run has rolled back here"
        if not self._points or not (
                needed or (step > self._checked_step and (is_whole or at_once))):
            return
        self._checked_step = step
        sites = self._ask(is_whole)
        cause = needed or next(
            (f"'{each['broken']}' is NaN or infinite" for each in sites.values()
             if each["broken"]), "")
        if is_whole and not cause:
            cause = self._see(sites)
        if {each["point"] for each in sites.values()} != {self._points[0]["step"]}:
            if cause:
                raise TrainingError(
                    f"after step {step}, {cause}, and the ranks have no common state "
                    "to return to. Resume the run with --from an earlier checkpoint.")
            self._points = []
            self._copy()
        elif cause:
            self._spikes.blame({name: each["bad"] for name, each in sites.items()
                                if each["broken"]})
            if suspect := self._spikes.suspect:
                cause += f", after a loss that was not finite at {sites[suspect]['place']}"
            self._go_back(cause, overlap)
            self._comm.roster.note(step, ROLLBACK, sites)
            self._dismiss(cause)
        elif is_whole and not self._spikes.high_windows and step - self._copied_step >= COPY_STEPS:
            if not any(each["is_faulty"] for each in sites.values()):
                self._copy()

    def _ask(self, is_whole: bool) -> dict[str, Any]:
        site, weights = self._group.site, self._weights
        reshard(site.model)
        is_faulty = weights.check_open_round()
        trained = {name: each for name, each in weights.parameters.items() if each.requires_grad}
        checked = {**trained, **weights.statistics()}
        broken = first_not_finite(read_norms(norms(checked))[0], checked)
        window = self._metrics.take_window(keep=not is_whole)
        ranks = site.share(lambda: {
            "loss": [window.total, window.weight], "trained": len(trained),
            "bad": window.not_finite / max(window.count, 1), "node": socket.gethostname(),
            "broken": broken,
            "fits": all(self._learned.fits(each["copy"], each["who"] == self._who)
                        for each in self._points)})
        total, weight = (sum(each["loss"][i] for each in ranks) for i in (0, 1))
        bad = max(each["bad"] for each in ranks)
        value = {"window": [total / weight if weight and not is_faulty else math.nan,
                            mending.rate_of(self._named),
                            f"{self._position.loop} {sum(each['trained'] for each in ranks)}"],
                 "broken": next((each["broken"] for each in ranks if each["broken"]), ""),
                 "point": self._points[0]["step"] if all(each["fits"] for each in ranks) else -1,
                 "is_faulty": is_faulty, "bad": bad,
                 "place": place_of(self._group.name, [each["node"] for each in ranks
                                                      if each["bad"] == bad]) if bad else ""}
        fields: ReaderFields = {} if site.rank else {"value": value}
        if weights.outer and weights.outer.steps and is_whole and not is_faulty:
            fields["has_grace"] = True      # with overlap, the sites have trained since they met
        return by_notes.values_of(self._comm.exchange("compare", fields=fields))

    def _see(self, sites: Mapping[str, Any]) -> str:
        self._window_step, self._windows = self._progress.step, self._windows + 1
        cause = self._spikes.see({site: Window(*each["window"]) for site, each in sites.items()})
        if self._windows == LEAST_WINDOWS and not self._spikes.first:
            self._notices.tell("spikes_unseen", (
                "train.on_spike gets no loss, so it rolls back only weights that are NaN or "
                "infinite. Call run.average(loss=loss)"))
        return cause

    def _go_back(self, cause: str, overlap: Overlap | None) -> None:
        point, step, weights = self._points[0], self._progress.step, self._weights
        if point["tries"] >= MOST_TRIES:
            raise TrainingError(
                f"after step {step}, {cause}, although the run has returned to step "
                f"{point['step']} {MOST_TRIES} times. Check the data, or lower the learning rate. "
                "If that loss is right for new data, resume without train.on_spike.")
        if overlap:
            overlap.settle()        # it commits the samples since the departure
        self._learned.put(point["copy"])
        weights.drop_steps()
        if weights.outer and len(self._group.members) > 1:
            weights.outer.twins_wait = True     # each site has its own averages again
        if isinstance(weights.outer, LateOuter):
            weights.outer.drop_residual()
        if weights.health:
            weights.health.note_rollback()
        self._comm.skipped = self._comm.samples - point["samples"]
        self._metrics.note_rollback()
        self._spikes.go_back(point["past"])
        self._points, self._window_step, self._copied_step = [point], step, step
        point["tries"] += 1
        kept_step = point["common_step"]
        entries = ", ".join(map(repr, Learned.entries(point["copy"])))
        self._notices.tell("rolled_back", (
            f"{cause}. The weights and optimizers return to step {kept_step}, and the batches "
            f"of steps {kept_step + 1} to {step} are skipped"
            + (f". The tensors of {entries} return too, but not their numbers" if entries else "")))

    def _dismiss(self, cause: str) -> None:
        if self._spikes.strikes >= MOST_STRIKES:
            self._spikes.strikes = 0        # for the machine that replaces it
            if self._spikes.suspect == self._group.name:
                send_away(self._group, self._comm.roster, (
                    f"after step {self._progress.step}, {cause}. The site has caused "
                    f"{MOST_STRIKES} rollbacks in a row. {ADVICE}"))

    def end(self, overlap: Overlap | None) -> None:
        """In run.leave(). The script may have loaded the weights that it wants, so only weights
        that are of no use go back."""
        self._window_step = self._progress.step
        self.check(overlap, at_once=True)
        if self._spikes.high_windows and not self._spikes.bars:
            self._notices.tell("ends_in_spike", (
                "the loss was unusually high in the last steps, but too briefly for a rollback. "
                "Compare the model with an earlier checkpoint"))

    def state_dict(self) -> dict[str, Any]:
        return {"points": self._points, "spikes": dict(vars(self._spikes)), "who": list(self._who),
                "counts": [self._checked_step, self._window_step, self._copied_step, self._windows],
                "window": dict(vars(self._metrics.window))}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._points, self._spikes = state["points"], Spikes(**state["spikes"])
        self._checked_step, self._window_step, self._copied_step, self._windows = state["counts"]
        self._metrics.window = LossWindow(**(state["window"] if state["who"] == self._who else {}))
