"""The loaders of a run: those that it has made, and its place in those of the script."""
from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import torch

from ..data import changes
from ..data.loader import Loader
from ..data.portions import FirstStep, Portions, site_of
from ..sync.gradients.grad_hooks import flat
from .read_ahead import ReadAhead
from .schedule_policy import Track


@dataclasses.dataclass
class Course:
    """What a seal keeps about all loaders and schedules. The fields are a stored format."""

    off_plan: bool = False      # some step has had other sites or batches than planned
    length_heard: bool = False      # an exchange has said that some rank asked for a length
    # At the newest boundary, for schedules.py:
    loop: int = 0
    epochs: float = 0
    epoch: int = -1
    place: float = 0.0
    farthest: float = 0.0       # the place falls when the round of a lost site is dealt again
    samples: int = 0            # of an epoch
    step_limit: bool = False
    read: float = 0.0           # the place after the newest step
    tracks: list[Track] = dataclasses.field(default_factory=list)
    has_ended: bool = False
    unread: int = 0             # samples, at that end
    # Of the loaders of past epochs:
    ledger: dict[str, int] | None = None
    batch_size: int | None = None
    portions: Portions = dataclasses.field(default_factory=dict)
    last_portions: Portions = dataclasses.field(default_factory=dict)
    # Of the sites' portions:
    alike: list[str] = dataclasses.field(default_factory=list)      # sites that had equal ones
    were_unequal: bool = False
    doubted_step: int | None = None     # this step shows new ones
    doubted_steps: int = 1              # with those that follow it
    ends_round: bool = False            # a resume has brought new batch sizes
    # A position from another site, or from before a resume, may cut the first step short:
    before_first: list[int] = dataclasses.field(default_factory=list)       # these loaders
    # The loader, the batches and the last position of each such step, until a whole one follows:
    maybe_short: list[list[int]] = dataclasses.field(default_factory=list)
    # Of batches that the script reads ahead:
    ahead: ReadAhead = dataclasses.field(default_factory=ReadAhead)
    held: list[Any] = dataclasses.field(default_factory=list)       # by this rank
    lost: int = 0               # samples of this rank, which no exchange has told
    missing: int = 0            # of all ranks


class LoaderSet(list[Loader]):
    """Lists what run.loader and run.sources have made. named: the script's `state`."""

    def __init__(self, named: Mapping[str, object]) -> None:
        super().__init__()
        self._named = named
        self.open_batches: dict[str, int] = {}      # own loaders: batches of the open pass
        self.counted = True                         # every batch came from a listed loader
        self.course = Course()
        self.lead: Loader | None = None             # of the present epoch
        self.length_asked = self.length_followed = False    # outside the loop, and inside
        self.is_planning = False
        self._of_epoch = 0          # so many of the last loaders end with their epoch
        self.expected = 0           # and so many are in the restored state
        self.first_steps: dict[Loader, FirstStep] = {}      # of a site that has just entered

    @property
    def lasting(self) -> list[Loader]:
        return self[:len(self) - self._of_epoch]

    def add_for_epoch(self, loader: Loader, epoch: int) -> None:
        course = self.course
        loader.begin_at(epoch, {} if self._of_epoch else course.last_portions or course.portions)
        self.append(loader)
        self._of_epoch += 1

    def end_epoch(self) -> None:
        """Its own loaders leave only their counts."""
        course, ending = self.course, self[len(self.lasting):]
        if self.lead is not None:
            course.batch_size, course.portions = self.lead.batch_size, self.lead.portions
            course.last_portions = self.lead.last_portions
        for each in ending:
            each.end()
        if ending:
            course.ledger = _added([course.ledger, *(each.ledger() for each in ending)])
        self[:], self._of_epoch, self.expected, self.lead = self.lasting, 0, 0, None

    @contextlib.contextmanager
    def planning(self) -> Iterator[None]:
        """For a schedule that asks for a loader's length in each of its steps."""
        self.is_planning = True
        try:
            yield
        finally:
            self.is_planning = False

    # ---- for the exchanges ----
    @property
    def portions(self) -> Portions:
        """Of the loader that the steps train on."""
        if self.lead is not None:
            return self.lead.portions
        return next((each.portions for each in self if each.step_batches), self.course.portions)

    @property
    def last_portions(self) -> Portions:
        """Also of sites that are away."""
        if self.lead is not None:
            return self.lead.last_portions
        return next((each.last_portions for each in self if each.step_batches),
                    self.course.last_portions)

    @property
    def were_unequal(self) -> bool:
        """Their schedules stay apart while `portions` is empty, as after a site has come in."""
        return self.course.were_unequal or bool(self.portions)

    @property
    def batch_size(self) -> int | None:
        return self[0].batch_size if self else self.course.batch_size

    def groups(self) -> list[dict[str, Any]]:
        return [group for each in flat(self._named.values())
                if isinstance(each, torch.optim.Optimizer) for group in each.param_groups]

    def tell_lost(self) -> int:
        lost, self.course.lost = self.course.lost, 0
        return lost

    def tell_length(self) -> bool:
        """A script may print len(loader) on one rank, but all must treat its schedules alike."""
        return self.length_asked and not self.course.length_heard

    def hear_length(self) -> None:
        """With local steps, a schedule may be judged before this. The next step judges again."""
        self.length_asked = self.course.length_heard = True
        for track in self.course.tracks:
            if not track.per_epoch:
                track.streak = min(track.streak, 1)

    def count_missing(self, samples: int) -> None:
        self.course.missing += samples

    def doubt_portions(self, step: int, steps: int = 1) -> None:
        self.course.doubted_step, self.course.doubted_steps = step, steps

    def end_round_soon(self) -> None:
        self.course.ends_round = True

    def must_commit(self, step: int) -> bool:
        doubted = self.course.doubted_step
        return self.course.ends_round or any(each.awaits_commit or (
            each.step_batches and doubted is not None and step > doubted) for each in self)

    def committed(self, sites: Collection[str], step: int) -> bool:
        """Returns whether this commit is the first with unequal portions. step: those in it."""
        course = self.course
        course.ends_round = False
        if course.doubted_step is None or step >= course.doubted_step + course.doubted_steps:
            course.alike, course.doubted_step = sorted({*course.alike, *sites}), None
        if self.portions:
            course.alike = []
        before, course.were_unequal = course.were_unequal, self.were_unequal
        return course.were_unequal and not before

    def confirmed(self, sites: Collection[str]) -> None:
        """With overlap, a site may be lost before any commit. Its return needs no extra round."""
        if not (self.portions or any(each.awaits_commit for each in self)):
            self.course.alike = sorted({*self.course.alike, *sites})

    def readers_changed(self, before: Collection[str], now: Collection[str], step: int) -> None:
        """One that has gone takes the batches with it that it had read ahead."""
        self.course.off_plan |= len(before) != len(now)
        if set(map(site_of, now)) - {*map(site_of, before), *self.course.alike}:
            self.doubt_portions(step, 2)    # with another's count of batches, one may be short
        gone = len(set(before) - set(now))
        self.count_missing(gone * self.course.ahead.held * (self.batch_size or 1))

    # ---- for a seal ----
    def state_dict(self, who: Sequence[object]) -> dict[str, Any]:
        """One text costs a seal less than its fields."""
        return {"who": list(who), "fields": json.dumps(self.course, default=vars),
                "loaders": [changes.saved_form(each) for each in self[len(self.lasting):]]}

    def load_state_dict(self, state: Mapping[str, Any], who: Sequence[object]) -> None:
        """After the loaders."""
        fields = json.loads(state.get("fields", "{}"))
        fields.update(tracks=[Track(**each) for each in fields.get("tracks", ())],
                      ahead=ReadAhead(**fields.get("ahead", {})))
        self.course, self.expected = Course(**fields), len(state.get("loaders", ()))
        if list(state.get("who", ()))[:2] != list(who)[:2]:
            self.course.held, self.course.lost = [], 0
        self.length_asked |= self.course.length_heard
        self.course.off_plan |= any(each.rebatched and each.step_batches for each in self)

    def take_over(self, donor: str, enters: bool, may_differ: bool) -> None:
        """The state is another site's. enters: that site trains, and this one did not."""
        expected = {each: step for each in self if (step := each.take_over(donor))}
        is_doubted = enters and self.course.doubted_step is not None
        # Equal sites may all take other batches than in the saved step.
        is_steady = not (may_differ or self.course.ahead.held or self.course.ahead.varies)
        self.first_steps = {each: step for each, step in expected.items() if is_doubted and (
            is_steady or each.portions or (each.rebatched and not may_differ))}

    def restore(self, *, open_batches: Mapping[str, int], counted: bool) -> None:
        self.open_batches, self.counted = dict(open_batches), counted

    def admit_own(self, loader: object) -> str:
        """Returns the name of the entry of `state` that knows the loader's position."""
        self.counted = False
        parts = [loader, *(getattr(loader, key, loader)
                           for key in ("sampler", "batch_sampler", "dataset"))]
        for key, value in self._named.items():
            if any(each is part for each in flat([value]) for part in parts):
                return key
        raise RuntimeError("run.batches: a restart would read this loader from its start. Use "
                           "run.loader(...), or name the loader, its sampler or its data set in "
                           "state=; that object needs state_dict().")

    def open_pass(self, name: str) -> None:
        self.open_batches.setdefault(name, 0)

    def count_batch(self, name: str) -> None:
        self.open_batches[name] = self.open_batches.get(name, 0) + 1

    def close_pass(self, name: str) -> None:
        self.open_batches.pop(name, None)

    def summary(self, samples: int, skipped: int = 0) -> dict[str, object]:
        """For the report. samples: those that the exchanges have counted."""
        ledgers = [loader.ledger() or {} for loader in self if self.counted]
        ledgers += [self.course.ledger] if self.course.ledger and self.counted else []
        ledger = _added(ledgers) if all(ledgers) else None
        if ledger:
            ledger["missing"] += self.course.missing + self.course.unread
            ledger["duplicated"] += sum(getattr(each.recipe.chooser, "filling_samples", 0)
                                        for each in self)       # of Accelerate's order
        if ledger and skipped:
            ledger["skipped"] = skipped
        renews = bool(self._of_epoch or self.course.ledger) and self.course.loop == 1
        is_epochs = len(ledgers) == 1 or (
            renews and ledger and ledger["passes"] <= self.course.epoch + 1)
        return {"ledger": ledger,
                "epochs": ledger["passes"] if ledger and is_epochs else None,
                "samples": samples if ledger else None, **(self[0].summary() if self else {})}


def _added(ledgers: Sequence[Mapping[str, int] | None]) -> dict[str, int] | None:
    found = [each for each in ledgers if each]
    return {key: sum(each[key] for each in found) for key in found[0]} if found else None
