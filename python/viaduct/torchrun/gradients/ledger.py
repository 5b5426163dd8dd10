"""Keeps the common weights of one model, and exchanges the sites' changes to them.

It works on a copy of this rank's weights, and never touches the program's model.

A save during an overlap waits for the departed change, and adds what each site has changed since.
That gives the plain mean of the sites, even if one has already made its outer step. Any save may be
the final model, and the outer step overshoots.

A save holds only one set of weights, so a restart cannot continue an overlap, and begins a new
round. If the program loads weights during an overlap, the departed change goes only into the common
weights. The program means the loaded weights to replace all earlier steps.
"""
from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch
import torch.distributed as dist

from ...common.local_steps.late_outer import LateOuter
from ...common.local_steps.outer import as_held
from ...common.messages.mail import Mail, WorldLost
from ...common.settings import Settings
from ...common.tensors.devices import is_gpu
from ..equal import attach as equal
from ..group.running import streams
from ..group.timeouts import native_limits
from ..group.timeouts.limits import local_steps
from ..sight import loggers
from . import changes
from .codec import rounding
from .flight import Flight, Note
from .peers import Codes, Peers, Position
from .replicas import Replicas
from .weight import Weight

Tensors = dict[str, torch.Tensor]


class Ledger:
    """Knows what the common weights still lack. Only depart() is collective."""

    def __init__(self, name: str, replicas: Replicas, mail: Mail, settings: Settings,
                 codec: str) -> None:
        self._name, self._replicas, self._settings, self._codec = name, replicas, settings, codec
        # As their optimizer left them. The program may put other weights into the model at any
        # time, and a thread reads these.
        self.stepped: Tensors = {}
        self.outer = LateOuter(settings, self.stepped)
        self.flight: Flight | None = None
        self._departed_at = Position()
        self.sums = 0                   # of the run, over all its starts
        self._merge_sums = 0            # the count at which the newest change is merged
        self.is_replaced = False        # the round's change is not the work of its steps
        self._weight, self._departed_weight = Weight(), Weight()
        self.peers = Peers(mail, name, replicas, self._encode)

    @property
    def is_due(self) -> bool:
        return self.outer.is_due(self.sums)

    @property
    def is_in_overlap(self) -> bool:
        return self.sums < self._merge_sums

    def count_sum(self) -> None:
        local_steps.count()
        native_limits.adjust()
        with self.peers.lock:
            self.outer.count_step()
            self._weight.count_step()
            self.outer.plan(loggers.last_step(), is_exact=True)
            self.sums += 1
            self.peers.advance(Position(self.peers.position.sums + 1))

    def _note(self) -> Note:
        return Note(self.is_replaced, not self.outer.is_long_run(self.sums))

    def depart(self, position: Position) -> None:
        """Ends the round at that position, and sends its change."""
        flight = Flight(self._replicas, self._codec, self.outer.common, self._open_change,
                        self._note())
        delay = self.outer.delay(self.sums)
        with self.peers.lock:
            self.outer.end_round(trains_on=delay > 0)
            self.flight, self._merge_sums, self.is_replaced = flight, self.sums + delay, False
            self._departed_at = position
            self._weight, self._departed_weight = Weight(), self._weight
            self.peers.round += 1

    def merge(self) -> None:
        """Applies the change that has departed to the common weights and to `stepped`."""
        assert self.flight
        note = self.flight.land()
        self.flight.level_counts()
        with self.peers.lock:
            self._step(self.outer, self.flight.means(), note, plain=False)
            self.flight = None
            self.peers.forget()
        equal.merged(self._name, self._replicas.ranks, self.outer.common)
        for stepped in self.stepped.values():
            stepped.requires_grad_(False)       # Outer brings to rest what gets no more sums

    def _step(self, outer: LateOuter, mean: Tensors, note: Note, plain: bool) -> None:
        """Makes the outer step, with the bits of an own loop that has the same settings.

        A jump to weights that the program has loaded is taken whole, and gives no momentum.
        """
        if self._settings.overlap or self._settings.ends_in_mean or plain:
            outer.apply(mean, note.is_replaced, plain, is_long=not note.is_short_run)
        else:
            outer.apply_as_outer(mean, note.is_replaced)
        if note.is_replaced:
            for momentum in outer.momentum.values():
                momentum.zero_()

    def _change(self, name: str, weights: torch.Tensor, is_replaced: bool,
                weight: Weight) -> torch.Tensor:
        common = self.outer.common[name]
        if is_replaced:
            return common - weights
        return weight.apply(as_held([common], [weights])[0] - weights)

    def _open_change(self, name: str) -> torch.Tensor:
        """Returns what this site's steps since the newest departure have changed."""
        if self.flight and not self.outer.steps:
            return torch.zeros_like(self.outer.common[name])
        if name in self.outer.sent:
            return self._weight.apply(
                self.outer.sent[name].to(self.outer.common[name]) - self.stepped[name])
        return self._change(name, self.stepped[name], self.is_replaced, self._weight)

    def _departed_change(self, name: str) -> torch.Tensor:
        assert self.flight
        weights = (self.outer.sent or self.stepped).get(name, self.outer.common[name])
        return self._change(name, weights, self.flight.own_note.is_replaced, self._departed_weight)

    @torch.no_grad()
    def _encode(self, number: int) -> Codes:
        codec, codes = rounding(self._codec), {}
        change = self._open_change if number == self.peers.round else self._departed_change
        for device in filter(is_gpu, {each.device for each in self.outer.common.values()}):
            streams.await_kernels(device)       # the optimizer may have another stream
        for name in self.outer.common:
            codes.update(changes.encode(name, change(name), codec))
        return codes

    def _codes(self, number: int, position: Position) -> dict[int, Codes]:
        return {**self.peers.fetch(number, position),
                self._replicas.place.site: self._encode(number)}

    def _mean(self, name: str, rounds: Iterable[Mapping[int, Codes]]) -> torch.Tensor:
        """Returns a parameter's mean change. Sites add in order, so all ranks get the same bits."""
        common = self.outer.common[name]
        mean = common.new_zeros(common.shape)
        for codes in rounds:
            for site, ranks in self._replicas.sites.items():
                changes.add(name, mean, codes[site], rounding(self._codec), len(ranks))
        # CUDA would multiply by the reciprocal of a plain number, unlike a CPU.
        return mean.div_(mean.new_full((), len(self._replicas.ranks)))

    def _unmerged(self) -> tuple[Note, Tensors, list[dict[int, Codes]]]:
        """Collects all that the common weights lack.

        Returns the note of the next merge, the mean of a flight, and the codes of other rounds.
        """
        flight, peers, codes = self.flight, self.peers, []
        try:
            note, landed = (flight.land(), flight.means()) if flight else (self._note(), {})
        except WorldLost:       # a signal may have ended a slower site before its departure
            note, landed = self._note(), {}
            codes.append(self._codes(peers.round - 1, self._departed_at))
        if self.outer.steps:
            codes.append(self._codes(peers.round, peers.position))
        return note, landed, codes

    def preview(self) -> tuple[Tensors, Tensors]:
        """Computes the merged weights and their momentum, tensor by tensor.

        The weights are the plain mean of the sites. Only the end of a round with neither overlap
        nor `outer: auto` gives the outer step. The momentum has each round that is complete.
        """
        note, landed, codes = self._unmerged()
        merged, momenta = {}, {}
        for name, stepped in self.stepped.items():
            mean = self._mean(name, codes)
            weights = torch.empty_like(stepped, requires_grad=stepped.requires_grad)
            outer = self.outer.trial(name, weights, has_departed=name in landed)
            if name in landed:
                self._step(outer, {name: landed[name].clone()}, note, plain=True)
            if not self.flight and (self.is_due or self.is_replaced):
                self._step(outer, {name: mean}, note,
                           plain=self._settings.ends_in_mean or bool(self._settings.overlap))
            else:
                weights.copy_(outer.common[name].sub_(mean))
            # The device may have no room for two more copies of the model.
            merged[name] = weights.cpu().requires_grad_(stepped.requires_grad)
            momenta[name] = outer.momentum[name].cpu()
        return merged, momenta

    def close(self) -> None:
        """Gives the other sites this site's last changes, and frees the copies of the weights."""
        first_round = self.peers.round
        if self.flight:    # other sites need this rank's part, and may still ask for its round
            try:
                self.flight.land()
            except (WorldLost, dist.DistBackendError):
                first_round -= 1
        self.peers.close(first_round)
        with self.peers.lock:
            self.stepped, self.outer, self.flight = {}, LateOuter(self._settings, {}), None
