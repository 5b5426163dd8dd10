"""Counts and merges the local steps of one model.

A round ends at the forward pass after its last gradient sum. All ranks get there, whichever steps
a loss scaler has skipped. Its change departs then, and is merged `overlap` sums later. At any time,
one rank alone can show its program the merged weights, and take them back when training goes on.
"""
from __future__ import annotations

import io
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

import torch
import torch.distributed as dist

from ...common.local_steps import tensor_lists
from ...common.local_steps.late_outer import LateOuter
from ...common.local_steps.outer import as_held
from ...common.messages.mail import Mail, WorldLost
from ...common.settings import Settings
from ...common.tensors.devices import is_gpu
from ...common.tensors.local_shards import is_distributed, local, reshard
from .. import channel
from ..equal import attach as equal
from ..group import streams
from ..group.limits import local_steps
from ..sight import loggers
from . import changes
from .codec import rounding
from .flight import Flight, Note
from .peers import Codes, Peers, Position
from .replicas import Replicas
from .watch import Watch

Tensors = dict[str, torch.Tensor]
Buffers = Callable[[], Sequence[torch.Tensor]]


def memory(parameter: torch.Tensor) -> torch.Tensor:
    """Returns this rank's data of a parameter.

    Autograd does not see writes to it, so a graph that is still alive stays valid.
    """
    return local(parameter).data


def _holds(parameter: torch.Tensor, values: torch.Tensor) -> bool:
    """Returns whether a parameter has these values, also after model.cpu() or model.half()."""
    now = memory(parameter)
    return not now.is_meta and torch.equal(now, values.to(now))


class Rounds:
    """Keeps the rounds of one model, and merges their changes. Only depart() is collective."""

    def __init__(self, name: str, module: torch.nn.Module, replicas: Replicas, mail: Mail,
                 settings: Settings, codec: str) -> None:
        self._name, self.module, self.replicas = name, module, replicas
        self._settings, self._codec = settings, codec
        self.parameters: Tensors = {}
        # As their optimizer left them. The program may put other weights into the model at any
        # time, and a thread reads these.
        self.stepped: Tensors = {}
        self._outer = LateOuter(settings, self.stepped)
        self._flight: Flight | None = None
        self._departed_at = Position()
        self._was_trying = False        # at that departure
        self._merge_sums = 0            # the count at which the flight is merged
        self._owed: Tensors = {}        # `stepped` before the merges that the model still lacks
        self._sums = 0                  # of the run, over all its starts
        self._resumed: Tensors = {}     # momentum that waits for its parameter
        self._merged: Tensors = {}      # what show() has put into the model
        self.at_hide: list[Callable[[], None]] = []     # for other tensors that got them
        self._shown_state: tuple[int, Tensors] | None = None
        self._saved_state: tuple[int, Tensors] | None = None
        self.was_loaded = False         # by load_state_dict(), since the last step
        self._is_replaced = False       # the round's change is not the work of its steps
        self.watch = Watch(replicas.place.sites[replicas.place.site].name, self.stepped)
        self.peers = Peers(mail, name, replicas, self._encode)

    @property
    def is_due(self) -> bool:
        return self._outer.is_due(self._sums)

    @property
    def is_merge_due(self) -> bool:
        return self._flight is not None and self._sums >= self._merge_sums

    @property
    def is_shown(self) -> bool:
        return bool(self._merged)

    def train(self, parameters: Mapping[str, torch.Tensor]) -> None:
        """Tracks these parameters as trained, because they have a part in a sum."""
        is_first = not self.parameters
        with self.peers.lock:
            for name, parameter in parameters.items():
                if name not in self.parameters:
                    self._track(name, parameter)
                self.stepped[name].requires_grad_(True)
        if is_first:
            self.watch.note_common(self.stepped)

    def count_sum(self) -> None:
        local_steps.made += 1
        with self.peers.lock:
            self._outer.count_step()
            self._outer.plan(loggers.last_step(), is_exact=True)
            self._sums += 1
            self.peers.advance(Position(self.peers.position.sums + 1))

    def _track(self, name: str, parameter: torch.Tensor) -> None:
        self.parameters[name], self.stepped[name] = parameter, memory(parameter).clone()
        self._outer.track([name])
        momentum, kept = self._outer.momentum[name], self._resumed.pop(name, None)
        if kept is not None and kept.shape == momentum.shape:
            momentum.copy_(kept)

    def count_step(self, names: Collection[str]) -> None:
        """Counts an optimizer's step, and copies the parameters that it has changed."""
        if names:       # a closure may have shown the weights, which are outdated now
            self._merged, self._shown_state = {}, None
        self._repay(names)
        with self.peers.lock:
            self._read(names)
            sums, steps = self.peers.position
            self.peers.advance(Position(sums, steps + 1))

    @torch.no_grad()
    def _read(self, names: Iterable[str]) -> None:
        with self.peers.lock:
            tensor_lists.copy((self.stepped[name], memory(self.parameters[name])) for name in names)

    def _repay(self, names: Iterable[str]) -> None:
        for name in self._owed.keys() & names if self._owed else ():
            memory(self.parameters[name]).add_(self.stepped[name].data - self._owed.pop(name))

    def _own(self, name: str) -> torch.Tensor:
        """Returns what the model holds between two steps."""
        return self._owed.get(name, self.stepped[name])

    def altered(self, names: Iterable[str]) -> list[str]:
        """Returns the names of the parameters that are not as their optimizer left them."""
        return [name for name in names if not _holds(self.parameters[name], self._own(name))]

    def _is_trying(self) -> bool:
        """Returns whether a step tries other weights, as SAM and L-BFGS do.

        The end of that step would undo a merge.
        """
        return not self.peers.position.steps and bool(self._owed or self.altered(self.parameters))

    def _note(self) -> Note:
        return Note(self._is_replaced, not self._outer.is_long_run(self._sums))

    @torch.no_grad()
    def depart(self, buffers: Buffers) -> None:
        """Ends the round, and sends its change. Call hide() first.

        Without overlap, the sites wait for each other anyway. The round then outlasts any trial.
        """
        if self._flight:    # steps in eval mode have missed its merge
            self.merge(buffers)
        position, is_trying = self.peers.position, self._is_trying()
        self.peers.advance(Position(position.sums, math.inf))
        if not self._settings.overlap and self.replicas.holds_anywhere(is_trying):
            self.peers.advance(position)
            return
        self.watch.end_round(self.stepped if is_trying else {
            name: memory(each) for name, each in self.parameters.items()})
        if not is_trying:
            self._read(self.parameters)
        flight = Flight(self.replicas, self._codec, self._outer.common, self._open_change,
                        self._note(), buffers())
        delay = self._outer.delay(self._sums)
        with self.peers.lock:
            self._outer.end_round(trains_on=delay > 0)
            self._flight, self._merge_sums, self._is_replaced = flight, self._sums + delay, False
            self._departed_at, self._was_trying = position, is_trying
            self.peers.round += 1

    @torch.no_grad()
    def merge(self, buffers: Buffers) -> bool:
        """Merges the change that has departed, and returns whether the model has the result.

        A step that tries other weights gets it at its end.
        """
        assert self._flight
        self._flight.land()
        self._take_back()       # a signal's handler may have saved during that wait
        self._flight.give_buffers(buffers())
        if self._is_trying() if self._outer.steps else self._was_trying:
            self._owed = {name: self._own(name).clone() for name in self.stepped}
            self._apply(self._flight)
            return False
        if self._outer.steps:
            self._read(self.parameters)
        self.watch.undoing.before_merge(self.parameters, self._sums)
        self.watch.constraints.before_merge(self.parameters)
        self._apply(self._flight)
        self._write(self.stepped)
        self.watch.undoing.after_merge()
        self.watch.constraints.after_merge()
        if not self._outer.steps:
            self.watch.note_common(self.stepped)
        return True

    def _apply(self, flight: Flight) -> None:
        note = flight.land()
        flight.level_counts()
        with self.peers.lock:
            self._step(self._outer, flight.means(), note, plain=False)
            self._flight = None
            self.peers.forget()
        equal.merged(self._name, self.replicas.ranks, self._outer.common)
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

    def end_step(self) -> None:
        """Notes before a forward pass that trains that a step has ended. Call hide() first."""
        if self.peers.position.steps and self._outer.steps:
            self._repay(self.parameters)
        self.watch.undoing.end_step(self._sums)

    def _change(self, name: str, weights: torch.Tensor, is_replaced: bool) -> torch.Tensor:
        common = self._outer.common[name]
        return (common if is_replaced else as_held([common], [weights])[0]) - weights

    def _open_change(self, name: str) -> torch.Tensor:
        """Returns what this site's steps since the newest departure have changed."""
        if self._flight and not self._outer.steps:
            return torch.zeros_like(self._outer.common[name])
        if name in self._outer.sent:
            return self._outer.sent[name].to(self._outer.common[name]) - self.stepped[name]
        return self._change(name, self.stepped[name], self._is_replaced)

    def _departed_change(self, name: str) -> torch.Tensor:
        assert self._flight
        weights = (self._outer.sent or self.stepped).get(name, self._outer.common[name])
        return self._change(name, weights, self._flight.own_note.is_replaced)

    def _write(self, values: Tensors) -> None:
        reshard(self.module)
        for name, value in values.items():
            memory(self.parameters[name]).copy_(value.data)

    @torch.no_grad()
    def show(self, saves: bool, only: Collection[str] | None = None) -> list[str]:
        """Gives the model the merged weights.

        Returns the parameters that stay, because the program has given them other values.
        only: look at no others, if they were shown before.
        """
        if not (self._outer.steps or self._flight):
            return []
        names = only if only and self._merged else self.parameters
        altered = set(self.altered(names))
        if len(altered) < len(names):
            self._preview()
            self._write({name: self._merged[name] for name in names if name not in altered})
        if saves:
            self._saved_state = self._shown_state
        return [name for name in names if name in altered
                and not (self._merged and _holds(self.parameters[name], self._merged[name]))]

    def merged(self, name: str) -> torch.Tensor | None:
        """Returns the merged value of a parameter, for a save that has a copy of it.

        The model gets the merged weights too.
        """
        self.show(saves=True, only=[name])
        return self._merged.get(name)

    def _look_for_folded(self) -> None:
        held = {id(each) for inner in self.module.modules() for each in inner._parameters.values()}
        for name, parameter in self.parameters.items():
            if id(parameter) not in held and not is_distributed(parameter):
                channel.notice("local-steps/folded", f"'{name}' has left the model before it was "
                               "merged. What the program made of it, as by merge_and_unload(), "
                               "lacks the other sites' last local steps. Call state_dict() first.")

    @torch.no_grad()
    def hide(self) -> None:
        """Takes back what show() did, so that a save does not change the training."""
        self._take_back()
        if self.was_loaded and self.altered(self.parameters):
            if self._flight:    # its change must not come on top of the loaded weights
                self._apply(self._flight)
            self._is_replaced, self._owed = True, {}
            self._read(self.parameters)
        self.was_loaded = False

    def _take_back(self) -> None:
        while self.at_hide:
            self.at_hide.pop()()
        if self._merged:
            self._write({name: self._own(name) for name, merged in self._merged.items()
                         if _holds(self.parameters[name], merged)})
        self._merged, self._shown_state = {}, None

    @torch.no_grad()
    def _encode(self, number: int) -> Codes:
        codec, codes = rounding(self._codec), {}
        change = self._open_change if number == self.peers.round else self._departed_change
        for device in filter(is_gpu, {each.device for each in self._outer.common.values()}):
            streams.await_kernels(device)       # the optimizer may have another stream
        for name in self._outer.common:
            codes.update(changes.encode(name, change(name), codec))
        return codes

    def _codes(self, number: int, position: Position) -> dict[int, Codes]:
        return {**self.peers.fetch(number, position),
                self.replicas.place.site: self._encode(number)}

    def _mean(self, name: str, rounds: Iterable[Mapping[int, Codes]]) -> torch.Tensor:
        """Adds in the order of the sites, so that all ranks get the same bits."""
        common = self._outer.common[name]
        mean = common.new_zeros(common.shape)
        for codes in rounds:
            for site, ranks in self.replicas.sites.items():
                changes.add(name, mean, codes[site], rounding(self._codec), len(ranks))
        # CUDA would multiply by the reciprocal of a plain number, unlike a CPU.
        return mean.div_(mean.new_full((), len(self.replicas.ranks)))

    def _unmerged(self) -> tuple[Note, Tensors, list[dict[int, Codes]]]:
        """Collects all that the common weights lack.

        Returns the note of the next merge, the mean of a flight, and the codes of other rounds.
        """
        flight, peers, codes = self._flight, self.peers, []
        try:
            note, landed = (flight.land(), flight.means()) if flight else (self._note(), {})
        except WorldLost:       # a signal may have ended a slower site before its departure
            note, landed = self._note(), {}
            codes.append(self._codes(peers.round - 1, self._departed_at))
        if self._outer.steps:
            codes.append(self._codes(peers.round, peers.position))
        return note, landed, codes

    @torch.inference_mode(False)
    @torch.no_grad()
    def _preview(self) -> None:
        """Computes the merged weights, tensor by tensor.

        They are the plain mean of the sites. Only the end of a round with neither overlap nor
        `outer: auto` gives the outer step. The momentum has each round that is complete.
        """
        if self._merged:
            return
        self._look_for_folded()
        note, landed, codes = self._unmerged()
        merged, momenta = {}, {}
        for name, stepped in self.stepped.items():
            mean = self._mean(name, codes)
            weights = torch.empty_like(stepped, requires_grad=stepped.requires_grad)
            outer = self._outer.trial(name, weights, has_departed=name in landed)
            if name in landed:
                self._step(outer, {name: landed[name].clone()}, note, plain=True)
            if not self._flight and (self.is_due or self._is_replaced):
                self._step(outer, {name: mean}, note,
                           plain=self._settings.ends_in_mean or bool(self._settings.overlap))
            else:
                weights.copy_(outer.common[name].sub_(mean))
            # The device may have no room for two more copies of the model.
            merged[name] = weights.cpu().requires_grad_(stepped.requires_grad)
            momenta[name] = outer.momentum[name].cpu()
        self._merged, self._shown_state = merged, (self._sums, momenta)
        self.watch.note_common(merged)

    def state(self) -> list[bytes]:
        """Returns the count of sums and the outer momentum for the weights of the newest save."""
        sums, momentum = self._saved_state or (self._sums, self._outer.momentum)
        file = io.BytesIO()
        torch.save({"version": 1, "sums": sums, "momentum": {**self._resumed, **momentum}}, file)
        return [file.getvalue()]

    def resume(self, state: bytes) -> None:
        """Loads what state() has returned. Call it before the first sum."""
        found = torch.load(io.BytesIO(state), map_location="cpu", weights_only=True)
        if found["version"] != 1:
            channel.fail("a newer Viaduct has saved the outer momentum of this copy. Upgrade it.")
        self._sums, self._resumed = found["sums"], found["momentum"]

    def close(self) -> None:
        """Ends the rounds, and frees their copies of the weights.

        The model keeps its weights. Only state() may follow.
        """
        first_round = self.peers.round
        if self._flight:    # other sites need this rank's part, and may still ask for its round
            try:
                self._flight.land()
            except (WorldLost, dist.DistBackendError):
                first_round -= 1
        self.peers.close(first_round)
        self._saved_state = (self._shown_state or self._saved_state
                             or (self._sums, self._outer.momentum))
        with self.peers.lock:
            self.parameters, self.stepped, self._merged, self._owed = {}, {}, {}, {}
            self.module, self._outer = torch.nn.Module(), LateOuter(self._settings, {})
            self.watch, self._flight = Watch("", {}), None
