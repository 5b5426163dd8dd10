"""Carries out the loans of each step, for any framework.

A lender sends a micro-batch instead of computing it. A borrower computes it before its own last
one, and returns what the lender must log. So no micro-batch can be lost without a hang or an error.

The lender sends a message for each planned loan, even if the step has too few micro-batches. The
borrower cannot know that the lender's data have ended, and would wait forever.

With local steps, let `w` be a site's number of micro-batches, divided by their number with equal
shares. The site divides its losses by `w`, so clipping and SGD see gradients of the usual size. It
multiplies its change by the mean of `w` over the round. These factors have the mean 1 over all
ranks, so the merge needs no further message.
"""
from __future__ import annotations

import contextlib
import pickle
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import torch

from ...common.messages.mail import Mail
from ...common.messages.place import Place
from .. import channel
from ..gradients import weight
from . import deal, draws, guard, models
from .agreement import Agreement
from .courier import Courier
from .used import Used
from .wishes import KEY, Wishes, refuse

CHECKED_STEPS = 3       # later, only borrowed micro-batches are checked for state
LOCKED_STEPS = 2        # in a row, with a call after each micro-batch


class Rank:
    """Has what all trainings of this process share."""

    def __init__(self, place: Place, mail: Callable[[], Mail], wishes: Wishes,
                 has_local_steps: bool) -> None:
        self.place, self.mail, self.wishes = place, mail, wishes
        self.has_local_steps = has_local_steps
        self.calls, self.used = guard.Calls(), Used()
        self.trainings = 0


class Training(NamedTuple):
    """Says what a framework is about to train."""

    model: torch.nn.Module
    device: torch.device
    size: int                                   # the micro-batches of a step
    owners: Callable[[], Iterable[object]]      # of state, besides the model
    least: int = 1                              # the micro-batches that a rank must keep
    own_state: frozenset[str] = frozenset()     # the framework's, which only logs use
    reduces_each: bool = False                  # FSDP2 reduces each micro-batch inside the site

    def shape(self, place: Place) -> deal.Shape:
        return deal.Shape(tuple(site.ranks for site in place.sites), self.size,
                          bool(models.sharded_parts(self.model)), self.least)


def tell_of_one_batch(rank: Rank) -> None:
    rank.trainings += 1
    if not rank.place.rank:
        channel.notice("lend/unused", f"{KEY} has no effect, because a step has only one "
                       "micro-batch. Use smaller ones, and accumulate several in a step.")


class Steps:
    """Runs one training's steps. All ranks make it together, before the first micro-batch."""

    def __init__(self, rank: Rank, training: Training) -> None:
        place, trust = rank.place, rank.wishes.trust
        if obstacle := models.obstacle(training.model, place, trust):
            refuse(*obstacle)
        rank.trainings += 1
        self._rank, self._calls, self._device = rank, rank.calls, training.device
        self.shape, self._reduces_each = training.shape(place), training.reduces_each
        self._courier = Courier(rank.mail(), f"lend{rank.trainings}", training.device)
        self._state = guard.State(training.model, training.owners, trust | training.own_state,
                                  rank.has_local_steps)
        self._agreement = Agreement(place, self._courier, rank.wishes, self.shape, training.device)
        self._totals = self.shape.equal
        self._lends: list[deal.Loan] = []
        self._borrows: list[deal.Loan] = []
        self._unsent: dict[int, int] = {}       # the borrower, by the position
        self._sent: dict[int, int] = {}
        self._steps = self._computed = self._locked_steps = 0
        self.is_open = False
        self.scale = 1.0    # for the losses of this step, before their backward passes

    def begin(self, is_whole: bool) -> None:
        """Begins a step. One that is known to be short lends nothing."""
        if self.is_open:
            refuse("it has left a step before that step's last micro-batch, and trains on")
        place, totals = self._rank.place, self._agreement.begin_step()
        if totals != self._totals:
            self._totals, loans = totals, deal.loans(self.shape, totals)
            self._lends = [each for each in loans if each.lender == place.rank]
            self._borrows = [each for each in loans if each.borrower == place.rank]
        self.is_open, self._steps, self._computed = True, self._steps + 1, 0
        self._unsent, self._sent = {each.position: each.borrower for each in self._lends}, {}
        self._rank.used.begin_step()
        if not is_whole:
            self._cancel_before(self.shape.size)
        if self._rank.has_local_steps:
            weight.present = totals[place.site] / self.shape.equal[place.site] if is_whole else 1.0
            self.scale = 1 / weight.present

    def _cancel_before(self, end: int) -> None:
        for position in [each for each in self._unsent if each < end]:
            self._courier.send([self._unsent.pop(position)], "batch", self._courier.pack(None))

    def lend(self, position: int, parcel: object) -> None:
        """Sends what a borrower needs to compute that micro-batch, if it is one that travels."""
        self._cancel_before(position)
        if position in self._unsent:
            self._sent[position] = self._unsent.pop(position)
            self._courier.send([self._sent[position]], "batch", self._pack(parcel))

    def _pack(self, value: object) -> bytes:
        try:
            return self._courier.pack(value)
        except (pickle.PicklingError, TypeError, AttributeError) as error:
            refuse(f"a batch or a logged value cannot travel as a pickle ({error})")

    def skips(self, position: int) -> bool:
        """Returns whether that micro-batch was lent. The framework then passes over it."""
        if position in self._sent:
            self._calls.in_gap(self._computed > 0)
        return position in self._sent

    @contextlib.contextmanager
    def _batch(self, rank: int, position: int, is_last: bool = False) -> Iterator[None]:
        """Surrounds a micro-batch with its seed, and with the check of the parameters that it uses.

        Unless FSDP2 reduces each one, other parameters are harmless or make the sum fail.
        """
        is_checked = self._reduces_each or self._steps <= CHECKED_STEPS
        with (draws.of(self._steps, rank, position, self._device),
              self._rank.used.alike(is_last) if is_checked else contextlib.nullcontext()):
            yield

    @contextlib.contextmanager
    def _computing(self, rank: int, position: int) -> Iterator[None]:
        self._calls.in_batch(is_first=not self._computed)
        with self._batch(rank, position), self._agreement.timed():
            yield
        self._computed += 1

    def _checked(self, is_due: bool) -> contextlib.AbstractContextManager[None]:
        """Returns the check for changed state, if it is due.

        A step's first micro-batch has none: it may fill caches, receive buffers, and merge.
        """
        return self._state.unchanged() if is_due and self._computed else contextlib.nullcontext()

    @contextlib.contextmanager
    def own(self, position: int) -> Iterator[None]:
        """Surrounds a micro-batch of this rank, except for its last one."""
        is_checked = self._steps <= CHECKED_STEPS
        self._state.end_gap()
        with self._checked(is_checked), self._computing(self._rank.place.rank, position):
            yield
        if is_checked:
            self._state.begin_gap()
        self._calls.in_gap(has_computed=True)

    def last(self, position: int,
             compute: Callable[[Any], object]) -> contextlib.AbstractContextManager[None]:
        """Calls compute() with each borrowed parcel. It must not sum the gradients.

        Returns what surrounds this rank's last micro-batch, which sums them.
        """
        self._cancel_before(self.shape.size)
        call = self._calls.end()
        self._locked_steps = self._locked_steps + 1 if call else 0
        if self._locked_steps >= LOCKED_STEPS and self._steps <= CHECKED_STEPS:
            refuse(f"it calls {call}, so the sites would wait for each other there",
                   "Make that call once in a step")
        self._state.end_gap()
        results = []
        with self._checked(bool(self._borrows)):
            for loan in self._borrows:
                if (parcel := self._courier.take(loan.lender, "batch")) is not None:
                    with self._computing(loan.lender, loan.position):
                        results.append((loan.lender, compute(parcel)))
        self._calls.end()
        for lender, result in results:
            self._courier.send([lender], "result", self._pack(result))
        return self._batch(self._rank.place.rank, position, is_last=True)

    def end(self) -> dict[int, Any]:
        """Ends the step. Returns what compute() has returned for each lent position."""
        self.is_open = False
        return {position: self._courier.take(borrower, "result")
                for position, borrower in self._sent.items()}

    def close(self) -> None:
        self._calls.end()
        weight.present = 1.0


@contextlib.contextmanager
def standing_in(owner: object, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Sends calls of one object's method to wrapper(original, ...), ahead of any subclass."""
    own, original = vars(owner), getattr(owner, name)
    before = {name: own[name]} if name in own else {}

    def call(*arguments: Any, **keywords: Any) -> Any:
        return wrapper(original, *arguments, **keywords)

    own[name] = call
    try:
        yield
    finally:
        del own[name]
        own.update(before)
