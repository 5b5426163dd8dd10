"""Counts and merges the local steps of one model.

A round ends at the forward pass after its last gradient sum. All ranks get there, whichever steps
a loss scaler has skipped. Before that, one rank alone can show its program the merged weights, and
take them back when training goes on.
"""
from __future__ import annotations

import io
import math
from collections.abc import Callable, Collection, Iterable, Mapping

import torch

from ...common.local_steps.outer import Outer, as_held
from ...common.messages.mail import Mail
from ...common.settings import LocalSteps
from ...common.tensors.devices import is_gpu
from ...common.tensors.local_shards import is_distributed, local, reshard
from .. import channel
from ..equal import attach as equal
from ..group import streams
from ..group.limits import local_steps
from . import changes
from .codec import rounding
from .peers import Codes, Peers, Position
from .replicas import Replicas
from .watch import Watch

Tensors = dict[str, torch.Tensor]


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
    """Keeps the rounds of one model, and merges the sites' changes. Only merge() is collective."""

    def __init__(self, name: str, module: torch.nn.Module, replicas: Replicas, mail: Mail,
                 settings: LocalSteps, codec: str) -> None:
        self._name, self.module, self.replicas = name, module, replicas
        self._settings, self._codec = settings, codec
        self.parameters: Tensors = {}
        # As their optimizer left them. The program may put other weights into the model at any
        # time, and a thread reads these.
        self.stepped: Tensors = {}
        self._outer = Outer(settings, self.stepped)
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
            self._sums += 1
            self.peers.advance(Position(self.peers.position.sums + 1))

    def _track(self, name: str, parameter: torch.Tensor) -> None:
        self.parameters[name], self.stepped[name] = parameter, memory(parameter).clone()
        self._outer.track([name])
        momentum, kept = self._momentum()[name], self._resumed.pop(name, None)
        if kept is not None and kept.shape == momentum.shape:
            momentum.copy_(kept)

    def _momentum(self) -> Tensors:
        return self._outer.state_dict()["momentum"]

    def count_step(self, names: Collection[str]) -> None:
        """Counts an optimizer's step, and copies the parameters that it has changed."""
        if names:       # a closure may have shown the weights, which are outdated now
            self._merged, self._shown_state = {}, None
        with self.peers.lock:
            self._read(names)
            sums, steps = self.peers.position
            self.peers.advance(Position(sums, steps + 1))

    def _read(self, names: Iterable[str]) -> None:
        for name in names:
            self.stepped[name].data.copy_(memory(self.parameters[name]))

    def altered(self, names: Iterable[str]) -> list[str]:
        """Returns the names of the parameters that are not as their optimizer left them."""
        return [name for name in names if not _holds(self.parameters[name], self.stepped[name])]

    @torch.no_grad()
    def merge(self) -> bool:
        """Ends the round, and returns whether it has. Call hide() first.

        It waits while a step tries other weights, as SAM and L-BFGS do: that would undo the merge.
        """
        position = self.peers.position
        is_trying = not position.steps and bool(self.altered(self.parameters))
        self.peers.advance(Position(position.sums, math.inf))
        is_trying_anywhere, is_replaced, steps = self.replicas.largest(
            [is_trying, self._is_replaced, channel.steps()])
        local_steps.note_merge()
        # Each site's loss scaler skips other steps, and the parts of a save are matched by step.
        while channel.steps() < steps:
            channel.stepped()
        if is_trying_anywhere:
            self.peers.advance(position)
            return False
        self.peers.forget()
        weights = {name: memory(each) for name, each in self.parameters.items()}
        self.watch.end_round(weights)
        self.watch.undoing.before_merge(self.parameters, self._sums)
        self.watch.constraints.before_merge(self.parameters)
        means = {name: self._change(name, weights[name]) for name in self._outer.common}
        self.replicas.average(means.values(), self._codec)
        with self.peers.lock:
            _step(self._outer, means, bool(is_replaced))
        self._is_replaced = False
        self._write(self.stepped)
        equal.merged(self._name, self.replicas.ranks, self.stepped)
        self.watch.undoing.after_merge()
        self.watch.constraints.after_merge()
        self.watch.note_common(self.stepped)
        for stepped in self.stepped.values():
            stepped.requires_grad_(False)       # Outer brings to rest what gets no more sums
        return True

    def end_step(self) -> None:
        """Tells the check for undone merges that a step has ended.

        Call it before a forward pass that trains, and call hide() first.
        """
        self.watch.undoing.end_step(self._sums)

    def _change(self, name: str, weights: torch.Tensor) -> torch.Tensor:
        common = self._outer.common[name]
        return (common if self._is_replaced else as_held([common], [weights])[0]) - weights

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
        if not self._outer.is_open:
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
        while self.at_hide:
            self.at_hide.pop()()
        if self._merged:
            self._write({name: self.stepped[name] for name, merged in self._merged.items()
                         if _holds(self.parameters[name], merged)})
        self._merged, self._shown_state = {}, None
        if self.was_loaded and self.altered(self.parameters):
            self._is_replaced = True
            with self.peers.lock:
                self._read(self.parameters)
        self.was_loaded = False

    @torch.no_grad()
    def _encode(self) -> Codes:
        codec, codes = rounding(self._codec), {}
        for device in filter(is_gpu, {each.device for each in self._outer.common.values()}):
            streams.await_kernels(device)       # the optimizer may have another stream
        for name in self._outer.common:
            codes.update(changes.encode(name, self._change(name, self.stepped[name]), codec))
        return codes

    @torch.inference_mode(False)
    @torch.no_grad()
    def _preview(self) -> None:
        """Merges tensor by tensor, in the order of the sites: all ranks get the same bits.

        A round that is not over gives the plain mean, as at the end of `parallel: script`.
        """
        if self._merged:
            return
        self._look_for_folded()
        codes = {**self.peers.fetch(self.peers.position), self.replicas.place.site: self._encode()}
        codec, merged, momenta = rounding(self._codec), {}, {}
        for name, common in self._outer.common.items():
            mean = common.new_zeros(common.shape)
            for site, ranks in self.replicas.sites.items():
                changes.add(name, mean, codes[site], codec, len(ranks))
            # CUDA would multiply by the reciprocal of a plain number, unlike a CPU.
            mean.div_(mean.new_full((), len(self.replicas.ranks)))
            stepped, momentum = self.stepped[name], self._momentum()[name].clone()
            weights = torch.empty_like(stepped, requires_grad=stepped.requires_grad)
            if self.is_due or self._is_replaced:
                outer = Outer(self._settings, {name: weights})
                outer.load_state_dict({"steps": self._outer.steps, "momentum": {name: momentum},
                                       "common": {name: common.clone()}})
                _step(outer, {name: mean}, self._is_replaced)
            else:
                weights.copy_(torch.sub(common, mean, out=mean))
            # The device may have no room for two more copies of the model.
            merged[name] = weights.cpu().requires_grad_(stepped.requires_grad)
            momenta[name] = momentum.cpu()
        self._merged, self._shown_state = merged, (self._sums, momenta)
        self.watch.note_common(merged)

    def state(self) -> list[bytes]:
        """Returns the count of sums and the outer momentum for the weights of the newest save."""
        sums, momentum = self._saved_state or (self._sums, self._momentum())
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
        self.peers.close()
        self._saved_state = self._shown_state or self._saved_state or (self._sums, self._momentum())
        with self.peers.lock:
            self.parameters, self.stepped, self._merged = {}, {}, {}
            self.module, self._outer = torch.nn.Module(), Outer(self._settings, {})
            self.watch = Watch("", {})


def _step(outer: Outer, mean: Tensors, is_replaced: bool) -> None:
    """Makes the outer step.

    A jump to weights that the program has loaded is taken whole, and gives no momentum.
    """
    outer.apply(mean, last=is_replaced)
    if is_replaced:
        for momentum in outer.state_dict()["momentum"].values():
            momentum.zero_()
