"""Makes every exchange of a rank, because one between the sites also commits.

It commits the newest seal with its losses, and often the samples that the loaders have dealt. Its
result shows which sites have gone, and which wait to come in.
"""
from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, Protocol

from ...common.checkpoint.labels import Members
from ...common.native.link import Totals
from ...common.settings import Settings
from ...errors import EXIT_AGAIN, exit_now
from ..data import portions
from ..data.loader import Loader
from ..errors import SourceError
from ..notices import Notices
from ..progress import Progress
from .counts.epoch_loss import Readers
from .counts.metrics import Metrics
from .exchange.group import Group, Pending, Result, Tensors
from .exchange.topk_exchange import CODED
from .notes import LEAVE, RETELL, Note, ReaderFields, samples_of, waiting_sites
from .sites import rates
from .sites.balance import Balance
from .sites.health_policy import NanOrigin
from .sites.roster import Roster

COMMITS_SAMPLES = ("average", "merge", CODED)


class Sealer(Protocol):
    """Describes what an exchange needs of the checkpoint manager."""

    @property
    def sealed_at(self) -> tuple[int, int] | None: ...

    @property
    def is_save_due(self) -> bool: ...

    def committed(self) -> None: ...


class Pacer(Protocol):
    """Describes what an exchange needs of stepping/pace.py."""

    @property
    def must_not_ask(self) -> bool: ...

    def tell(self, interval: int, loss: list[float] | None) -> ReaderFields: ...

    def hear(self, kind: str, readers: Collection[ReaderFields]) -> int: ...


class Loaders(Protocol):
    """Describes what an exchange needs of stepping/loader_set.py."""

    def __iter__(self) -> Iterator[Loader]: ...

    @property
    def last_portions(self) -> portions.Portions: ...

    @property
    def portions(self) -> portions.Portions: ...

    @property
    def were_unequal(self) -> bool: ...

    @property
    def batch_size(self) -> int | None: ...

    def groups(self) -> rates.Groups: ...

    def end_epoch(self) -> None: ...

    def confirmed(self, sites: Collection[str]) -> None: ...

    def tell_lost(self) -> int: ...

    def tell_length(self) -> bool: ...

    def hear_length(self) -> None: ...

    def count_missing(self, samples: int) -> None: ...

    def readers_changed(self, before: Collection[str], now: Collection[str], step: int) -> None: ...

    def doubt_portions(self, step: int) -> None: ...

    def end_round_soon(self) -> None: ...

    def must_commit(self, step: int) -> bool: ...

    def committed(self, sites: Collection[str], step: int) -> bool: ...


class Communicator:
    """Adds loader positions and losses to a rank's exchanges, and acts on their results.

    exchange(), begin() and finish() are collective.
    """

    def __init__(self, settings: Settings, *, group: Group, progress: Progress, metrics: Metrics,
                 loaders: Loaders, notices: Notices, sealer: Sealer | None,
                 pacer: Pacer | None, started_at: tuple[int, int]) -> None:
        """Connects the parts that an exchange concerns.

        sealer: None outside a run. started_at: the step and the epoch of the first state.
        """
        self._settings, self._group, self._progress = settings, group, progress
        self._metrics, self._loaders, self._notices = metrics, loaders, notices
        self._sealer, self._pacer, self._started_at = sealer, pacer, started_at
        self._make_way: Callable[[str], None] | None = None
        self._balance = Balance(settings, loaders, notices)
        self._was_cut = False       # by a resume, since the last commit
        self._all_tell_portions = True      # a loader of data.sources tells none
        self._told_portions: portions.Portions = {}     # a first step may have been short
        self._untold: set[str] = set()      # sites with merged steps whose losses no seal had
        self._unrestored: tuple[int, list[str]] = 0, []
        self.points: Callable[[], Sequence[Any]] = list     # of stepping/rollback.py
        self.nan_origin = NanOrigin()       # only for messages, so no seal has it
        # What the exchanges have shown, so it is equal on all ranks.
        self.roster = Roster()
        self.samples = 0
        self.skipped = 0            # of those: their round was dropped, or rolled back
        self.save_asked = False     # by some site's timer
        self.newcomers = False      # some site waits for a meeting
        self.pace = 1               # steps between two seals, if those come by time

    def restore(self, *, samples: int, save_asked: bool, newcomers: bool, pace: int) -> None:
        self.pace = pace
        self.samples, self.save_asked, self.newcomers = samples, save_asked, newcomers

    def note_cut_round(self) -> None:
        """Notes that a resume has cut the open round.

        Only the end of this round shows the sites' batches.
        """
        self._was_cut = self.samples > 0

    def retell(self, is_own: bool) -> None:
        """Commits the restored step, with its losses.

        A round has one weight per site, so it ends before batch sizes in a new ratio begin. It is
        collective. is_own: this site sealed it.
        """
        growth = [each.batch_growth for each in self._loaders] if is_own else None
        told = self.exchange(RETELL, fields={"value": growth}).readers.values()
        if len({tuple(each["value"]) for each in told if "value" in each}) > 1:
            self._loaders.end_round_soon()

    def note_unrestored(self, step: int, sites: Collection[str]) -> None:
        """Notes the sites whose sealed losses a resume has not found.

        step: their last that the weights have.
        """
        self._unrestored = step, sorted(sites)

    def _tell_unrestored(self) -> None:
        """Tells the user of losses that a resume has not found, after the first exchange.

        The coordinator drops the notice if a line had that step.
        """
        (step, sites), self._unrestored = self._unrestored, (0, [])
        if sites:
            self._notices.tell("partial_line", (
                f"the metrics lack the last losses and samples of {', '.join(sites)} up to step "
                f"{step}, because the ranks that had them did not resume with their own state. "
                "The weights have them"), step)

    def note_saved(self) -> None:
        self.save_asked = False

    def follow_record(self) -> None:
        """Takes the meetings and saves from the record, at each boundary of a replay.

        The record stands in for the notes of sites that follow.
        """
        step = self._progress.step
        self.newcomers |= self.roster.meets(step)
        self.save_asked |= self.roster.saves(step) and self._progress.saved_step < step

    def begin_recorded_resume(self, is_open: bool) -> bool:
        """Returns whether the sites of a replay must meet now.

        One without its state starts again.
        """
        kept = self.roster.keepers_of_resume(self._progress.step, is_open)
        if kept and self._group.name not in kept:
            self._group.drop_out()
        return bool(kept)

    def note_end(self) -> None:
        """Ends the epoch and the loaders after the last commit.

        A resume begins the next epoch, also after a `break`.
        """
        self._loaders.end_epoch()
        for loader in self._loaders:
            loader.end()

    def note_meeting(self, members: Members, borrowers: Collection[str] = ()) -> None:
        """Takes over the members that a meeting has agreed on.

        The batches that `borrowers` had taken since their last commit are dealt again.
        """
        self.newcomers, self.pace = False, 1
        self._regroup(members, borrowers)

    def exchange(self, kind: str, *, fields: ReaderFields | None = None, data: bytes = b"",
                 values: Tensors | None = None, between_sites: bool = True) -> Result:
        """Gives all readers each other's `fields` and `data`.

        Group.mean has the sum of `values`.
        """
        if not between_sites:
            note = Note({"kind": kind, "step": self._progress.step, **(fields or {})}, data)
            return self._group.take(self._group.give(note, values or {}, None))
        if self._make_way:
            self._make_way(kind)
        result = self.finish(self._give(kind, fields or {}, data, values or {}))
        if kind not in COMMITS_SAMPLES:
            if len({each.get("batch") for each in result.readers.values()} - {None}) > 1:
                self._loaders.doubt_portions(self._progress.step)
            return result
        self._commit(result)
        was_cut = self._was_cut
        # New accumulations show only after a step, when the next change may have departed.
        self._was_cut &= self._settings.overlap > 0 and self._progress.step == self._started_at[0]
        if (fields or {}).get("count") is None and self._has_other_weights(kind, result):
            if was_cut:
                self._notices.tell("sites_weighted", (
                    "the resume has changed the ratio of the sites' batches. In one round of "
                    "local steps, some samples may count more than others. Later rounds are exact"))
            if kind == CODED:       # each site's code arrives by itself
                return result._replace(sites={
                    site: note if site in result.faults else
                    Note({**note.fields, "weight": self._group.weight_of(site)}, note.data)
                    for site, note in result.sites.items()})
            result = self.finish(self._give(kind, fields or {}, data, values or {}))
            self._commit(result)
        first, told = next(iter(result.readers.items()))
        if "rates" in told and portions.site_of(first) != self._group.name:
            rates.take(self._loaders.groups(), told["rates"], self._group.stage)
        return result

    def _commit(self, result: Result) -> None:
        for i, loader in enumerate(self._loaders):
            loader.commit({who: each["loaders"][i] for who, each in result.readers.items()})
        self._regroup([member for member in self._group.members if member[0] in result.sites])
        found, told = self._loaders.portions, self._told_portions
        ratio = "The samples per rank and step have the ratio " + " to ".join(
            f"{count * batch} at {site}" for site, (batch, count) in found.items())
        # A synchronous step commits before it is counted.
        if self._loaders.committed(result.sites, self._progress.step + (not self._settings.local)):
            self._told_portions = found
            self._notices.tell("sites_weighted", (
                f"the sites have their own batches, and each counts by its samples. {ratio}"))
        elif told and told.keys() == found.keys() and told != found:
            self._told_portions = {}
            self._notices.tell("sites_weighted", f"the sites' steps have changed. {ratio}")

    def confirm(self, result: Result, marks: Sequence[Any]) -> None:
        """Counts the samples of an exchange that the readers have gone on from."""
        for i, (loader, mark) in enumerate(zip(self._loaders, marks)):
            loader.confirm({who: each["loaders"][i] for who, each in result.readers.items()}, mark)
        self._loaders.confirmed(result.sites)

    def _weigh(self) -> None:
        group, found = self._group, self._loaders.portions
        group.sample_weights = portions.weights(found, group.readers)
        own = group.sample_weights.get(group.name)
        group.loss_samples = math.prod(found[group.name]) / own if own else 0
        # A round tells its losses in the very exchange that shows new portions.
        if self._settings.local and self._settings.across and self._all_tell_portions:
            group.loss_samples = 1

    def _has_other_weights(self, kind: str, result: Result) -> bool:
        """Returns whether the notes have shown other batches than the sum was weighted for."""
        group, before = self._group, self._group.sample_weights
        self._weigh()
        ratios = [before.get(site, 1) / group.sample_weights.get(site, 1) for site in result.sites]
        if math.isclose(min(ratios), max(ratios)):
            return False
        # A resume may bring new batches to a round that has made all its steps with the old ones.
        taken = [each["taken"] / before.get(portions.site_of(who), 1)
                 for who, each in result.readers.items() if each["taken"]]
        return kind == "average" or not (taken and math.isclose(min(taken), max(taken)))

    def begin(self, kind: str, *, fields: ReaderFields, data: bytes, values: Tensors,
              make_way: Callable[[str], None]) -> Pending:
        """Begins an exchange between the sites that goes on while the script computes.

        Only one can be open. make_way gets the kind of one that cannot wait, and calls finish().
        """
        pending = self._give(kind, fields, data, values)
        self._group.fetch_meanwhile()
        self._make_way = make_way
        return pending

    def finish(self, pending: Pending) -> Result:
        """Waits for the other sites. The caller tells the loaders."""
        result = self._group.take(pending)
        self._make_way = None
        self._tell_unrestored()
        if pending.note.kind != RETELL:     # a replay lacks it; the next one shows a loss too
            self.roster.hear(pending.note.fields["step"], pending.note.kind, result.sites)
        if self._sealer:
            self._sealer.committed()
        if self._pacer:
            self.pace = self._pacer.hear(pending.note.kind, result.readers.values())
        if not self._settings.local:
            self._hear_losses(pending.note.kind, result)
        self.newcomers |= result.newcomers
        self._loaders.count_missing(sum(each.get("lost", 0) for each in result.readers.values()))
        if any("length" in each for each in result.readers.values()):
            self._loaders.hear_length()
        if pending.note.kind in COMMITS_SAMPLES:
            self._check_members(result)
            self._check_sources(result)
            self._untold.difference_update(result.sites)
            if self.totals().step < pending.note.fields["step"]:
                self._untold.update(result.sites)
            if self._settings.across and self._group.site.rank == 0 and self._group.leads:
                self._balance.hear(result.readers)
            readers = result.readers.values()
            self._metrics.hear_round([each for each in self._with_factors(result)
                                      if "fault" not in each[0]])
            self._all_tell_portions = all("portion" in loader for each in readers
                                          for loader in each["loaders"])
            self.skipped += samples_of(each for each in readers if "fault" in each)
            self.save_asked |= result.base_asked
            self.save_asked |= any("save" in each for each in result.readers.values())
            self.samples += samples_of(readers)
        elif pending.note.kind == LEAVE:
            self.samples += samples_of(result.readers.values())
        return result

    def _with_factors(self, result: Result) -> Readers:
        return [(each, self._group.loss_factor(site, each))
                for site, note in result.sites.items() for each in note.fields["readers"]]

    def _hear_losses(self, kind: str, result: Result) -> None:
        self._metrics.hear(self._progress.epoch if kind == LEAVE else self.totals().epoch,
                           self._with_factors(result))
        losses = [(portions.site_of(who), loss[0]) for who, each in result.readers.items()
                  if (loss := each.get("loss"))]
        if not self._settings.rolls_back and self.nan_origin.hear(self.totals().step, losses):
            self._notices.tell("nan_spread", f"no site has a finite loss. {self.nan_origin.text}")

    @property
    def must_commit(self) -> bool:
        """Returns whether the loaders need the end of a round now, to learn the sites' portions."""
        return self._loaders.must_commit(self._progress.step)

    def totals(self) -> Totals:
        """Returns the steps that the next contribution commits."""
        sealed_at = self._sealer.sealed_at if self._sealer else None
        return Totals(*(sealed_at or self._started_at))

    def global_batch(self) -> int | None:
        """Returns the number of samples in one batch of all readers, if run.loader makes them."""
        size, found = self._loaders.batch_size, self._loaders.portions
        if dict(self._group.members).keys() <= self._loaders.last_portions.keys():
            found = self._loaders.last_portions     # so a site's part stays when others go
        if size and found:
            return sum(math.prod(found.get(site, [size])) * ranks
                       for site, ranks in self._group.members)
        return size * len(self._group.readers) if size else None

    def _give(self, kind: str, fields: ReaderFields, data: bytes, values: Tensors) -> Pending:
        fields, progress, pacer = fields.copy(), self._progress, self._pacer
        if self._settings.replay and self.roster.lacks(self._group.name, progress.step, kind):
            self._group.drop_out()
        self._weigh()
        if kind in COMMITS_SAMPLES:
            fields["loaders"] = [loader.note() for loader in self._loaders]
            fields.update(self._metrics.tell_taken())
            if self._settings.across:
                self._balance.tell(progress.step, fields)
            fields.update(self._metrics.tell_round(kind != "average", progress.epoch))
            if self._sealer and self._sealer.is_save_due and not (pacer and pacer.must_not_ask):
                fields["save"] = True
        elif kind == LEAVE:
            fields["taken"] = self._metrics.tell_last_taken()
        elif kind == "compare" and not progress.step:
            fields["batch"] = self._loaders.batch_size
        if self._settings.quorum and (points := self.points()):
            fields["points"] = [[each["step"], each["tries"]] for each in points]
        if lost := self._loaders.tell_lost():
            fields["lost"] = lost
        if self._loaders.tell_length():
            fields["length"] = True
        # Each site tells them, because the first may be lost in this exchange.
        if kind == "average" and self._loaders.were_unequal and (
                self._group.reader == f"{self._group.name}/0"):
            fields["rates"] = {self._group.stage: rates.of(self._loaders.groups())}
        fields.update(self._metrics.tell())
        if pacer:
            fields.update(pacer.tell(self.pace, fields["loss"]))
        note = Note({"kind": kind, "step": progress.step, **fields}, data)
        last = Totals(progress.step, progress.epoch, last=True)
        return self._group.give(note, values, last if kind == LEAVE else self.totals())

    def _check_members(self, result: Result) -> None:
        """Repeats a step for which a site has come back without its seals, after a meeting."""
        waiting = waiting_sites(result.sum.notes) if result.sum else []
        if site := self._settings.awaited_site(dict(self._group.members), waiting):
            print(f"viaduct: starts again: the step is repeated with site {site}", flush=True)
            exit_now(EXIT_AGAIN)

    def _check_sources(self, result: Result) -> None:
        """Checks that each awaited source had a site in this exchange.

        The coordinator waits for their sites. But one that is back without its seals can only
        ask for a meeting. A synchronous step is then repeated after that meeting.
        """
        source = self._settings.awaited_source(result.sites)
        if source and not result.newcomers:
            raise SourceError(f"no site that may read source '{source}' takes part any more. "
                              "Resume the run when one is back, or set `away: skip` for it.")
        if source and not self._settings.local:
            print(f"viaduct: starts again: the step is repeated with source '{source}'", flush=True)
            exit_now(EXIT_AGAIN)
        if source:
            self._notices.tell("source_away", (
                f"this round of local steps lacks source '{source}', because its site has lost "
                "those steps. Their samples are dealt again"))

    def _regroup(self, members: Members, borrowers: Collection[str] = ()) -> None:
        group = self._group
        if members == group.members and not borrowers:
            return
        before, readers, batch = group.members, group.readers, self.global_batch()
        group.set_members(members)
        self._balance.begin_again()
        if self._progress.step or self._progress.begun and len(group.readers) < len(readers):
            self._loaders.readers_changed(readers, group.readers, self._progress.step)
        for loader in self._loaders:
            loader.regroup([reader for reader in group.readers
                            if reader.rpartition("/")[0] in borrowers])
        if members == before:
            return
        ranks = [", ".join(f"{name} ({size})" for name, size in each) for each in (before, members)]
        effect = (f"A batch of all ranks has {self.global_batch()} samples instead of {batch}"
                  if batch else "The global batch changes with them, and the script's own "
                  "loader must divide the samples by run.rank and run.world_size")
        if batch and set(dict(members)) - set(dict(before)):      # their batches are not known yet
            effect = "The global batch changes with them"
        gone = sorted(site for site in dict(before).keys() - dict(members).keys()
                      if site in self._untold or not self._settings.local)
        self._untold.difference_update(gone)
        if self._progress.begun and gone:
            which = "last merged" if self._settings.local else "last"
            effect += (f". The metrics may lack the {which} losses and samples of "
                       f"{', '.join(gone)}, but the weights have them")
        self._notices.tell("global_batch_changed", (
            f"the sites and their data ranks were {ranks[0]} and are now {ranks[1]}. {effect}"))
