"""Reads the local steps from the program's model, and writes merged weights into it.

A round ends at the forward pass after its last gradient sum. All ranks get there, whichever steps
a loss scaler has skipped. Its change departs then, and is merged `overlap` sums later. At any time,
one rank alone can show its program the merged weights, and take them back when training goes on.
"""
from __future__ import annotations

import io
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

import torch

from ...common.local_steps import tensor_lists
from ...common.messages.mail import Mail
from ...common.settings import Settings
from ...common.tensors.local_shards import local, reshard
from .. import channel
from . import folds
from .buffers import Buffers
from .ledger import Ledger, Tensors
from .peers import Position
from .replicas import Replicas
from .site_waits import SiteWaits
from .watch import Watch

FindBuffers = Callable[[], Sequence[torch.Tensor]]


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
    """Keeps the rounds of one model. Only depart() and share_buffers() are collective."""

    def __init__(self, name: str, module: torch.nn.Module, replicas: Replicas, mail: Mail,
                 settings: Settings, codec: str, waits: SiteWaits) -> None:
        self.module, self.replicas, self._settings = module, replicas, settings
        self.parameters: Tensors = {}
        self._ledger = Ledger(name, replicas, mail, settings, codec)
        self.stepped, self.peers = self._ledger.stepped, self._ledger.peers
        self._buffers, self._waits = Buffers(replicas), waits
        self._was_trying = False        # at the newest departure
        self._owed: Tensors = {}        # `stepped` before the merges that the model still lacks
        self._resumed: Tensors = {}     # momentum that waits for its parameter
        self._needs_common = False      # after a resume, until the first departure
        self._merged: Tensors = {}      # what show() has put into the model
        self.left = ""                  # a parameter that the model had lost before that
        self.at_hide: list[Callable[[], None]] = []     # for other tensors that got them
        self._shown_state: tuple[int, Tensors] | None = None
        self._saved_state: tuple[int, Tensors] | None = None
        self.was_loaded = False         # by load_state_dict(), since the last step
        self.watch = Watch(replicas.place.sites[replicas.place.site].name, self.stepped)

    @property
    def is_due(self) -> bool:
        return self._ledger.is_due

    @property
    def is_merge_due(self) -> bool:
        return self._ledger.flight is not None and not self._ledger.is_in_overlap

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
        self._ledger.count_sum()

    def _track(self, name: str, parameter: torch.Tensor) -> None:
        self.parameters[name], self.stepped[name] = parameter, memory(parameter).clone()
        self._ledger.outer.track([name])
        momentum, kept = self._ledger.outer.momentum[name], self._resumed.pop(name, None)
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
            tensor_lists.copy((self.stepped[name], self.parameters[name]) for name in names)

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

    @torch.no_grad()
    def depart(self, buffers: FindBuffers) -> None:
        """Ends the round, and sends its change. Call hide() first.

        Without overlap, the sites wait for each other anyway. The round then outlasts any trial.
        """
        if self._ledger.flight:    # steps in eval mode have missed its merge
            self.merge()
        position, is_trying = self.peers.position, self._is_trying()
        self.peers.advance(Position(position.sums, math.inf))
        if not self._settings.overlap and self.replicas.holds_anywhere(is_trying):
            self.peers.advance(position)
            return
        if self._needs_common:
            self._share_common()
        self.watch.end_round(self.stepped if is_trying else {
            name: memory(each) for name, each in self.parameters.items()})
        if not is_trying:
            self._read(self.parameters)
        self._buffers.share(found := buffers())     # if DDP has made no broadcast since the merge
        self._buffers.compare(found)
        self._ledger.depart(position)
        self._was_trying = is_trying
        self.share_buffers(found)

    def _share_common(self) -> None:
        """Lets all sites measure their change from the same weights.

        A save has a site's own values of the parameters that show() has left. If each rank loads
        its own file, the sites would otherwise keep that difference for ever.
        """
        common, shared = self._ledger.outer.common, Buffers(self.replicas)
        shared.compare(weights := [common[name] for name in sorted(common)])
        shared.share(weights)
        shared.close()
        self._needs_common = False

    def share_buffers(self, buffers: Sequence[torch.Tensor]) -> None:
        """Gives all sites the first rank's buffers, if this is the step of a merge."""
        if not self._ledger.is_in_overlap:
            self._buffers.share(buffers)

    @torch.no_grad()
    def merge(self) -> bool:
        """Merges the change that has departed, and returns whether the model has the result.

        A step that tries other weights gets it at its end.
        """
        assert self._ledger.flight
        self._ledger.flight.land()
        self._take_back()       # a signal's handler may have saved during that wait
        if self._is_trying() if self._ledger.outer.steps else self._was_trying:
            self._owed = {name: self._own(name).clone() for name in self.stepped}
            self._ledger.merge()
            return False
        if self._ledger.outer.steps:
            self._read(self.parameters)
        self.watch.undoing.before_merge(self.parameters, self._ledger.sums)
        self.watch.constraints.before_merge(self.parameters)
        self._ledger.merge()
        self._write(self.stepped)
        self.watch.undoing.after_merge()
        self.watch.constraints.after_merge()
        if not self._ledger.outer.steps:
            self.watch.note_common(self.stepped)
        return True

    def end_step(self) -> None:
        """Notes before a forward pass that trains that a step has ended. Call hide() first."""
        if self.peers.position.steps and self._ledger.outer.steps:
            self._repay(self.parameters)
        self.watch.undoing.end_step(self._ledger.sums)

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
        if not (self._ledger.outer.steps or self._ledger.flight):
            return []
        names = only if only and self._merged else self.parameters
        altered = set(self.altered(names))
        if len(altered) < len(names):
            self._preview()
            self._write({name: self._merged[name] for name in names if name not in altered})
        if saves:
            self._saved_state = self._shown_state
        # A diverged parameter stays too, but only because NaN differs from itself.
        return [name for name in names if name in altered and not self._own(name).isnan().any()
                and not (self._merged and _holds(self.parameters[name], self._merged[name]))]

    def merged(self, name: str) -> torch.Tensor | None:
        """Returns the merged value of a parameter, for a save that has a copy of it.

        The model gets the merged weights too.
        """
        self.show(saves=True, only=[name])
        return self._merged.get(name)

    @torch.no_grad()
    def hide(self) -> None:
        """Takes back what show() did, so that a save does not change the training."""
        self._take_back()
        if self.was_loaded and self.altered(self.parameters):
            if self._ledger.flight:    # its change must not come on top of the loaded weights
                self._ledger.merge()
            self._ledger.is_replaced, self._owed = True, {}
            self._read(self.parameters)
        self.was_loaded = False

    def _take_back(self) -> None:
        while self.at_hide:
            self.at_hide.pop()()
        if self._merged:
            self._write({name: self._own(name) for name, merged in self._merged.items()
                         if _holds(self.parameters[name], merged)})
        self._merged, self._shown_state = {}, None

    @torch.inference_mode(False)
    @torch.no_grad()
    def _preview(self) -> None:
        if self._merged:
            return
        self.left = folds.first_left(self.module, self.parameters)
        with self._waits.waiting():
            self._merged, momenta = self._ledger.preview()
        self._shown_state = self._ledger.sums, momenta
        self.watch.note_common(self._merged)

    def state(self) -> list[bytes]:
        """Returns the count of sums and the outer momentum for the weights of the newest save."""
        sums, momentum = self._saved_state or (self._ledger.sums, self._ledger.outer.momentum)
        file = io.BytesIO()
        torch.save({"version": 1, "sums": sums, "momentum": {**self._resumed, **momentum}}, file)
        return [file.getvalue()]

    def resume(self, state: bytes) -> None:
        """Loads what state() has returned. Call it before the first sum."""
        found = torch.load(io.BytesIO(state), map_location="cpu", weights_only=True)
        if found["version"] != 1:
            channel.fail("a newer Viaduct has saved the outer momentum of this copy. Upgrade it.")
        self._ledger.sums, self._resumed = found["sums"], found["momentum"]
        self._needs_common = True

    def close(self) -> None:
        """Ends the rounds, and frees their copies of the weights.

        The model keeps its weights. Only state() may follow.
        """
        self._saved_state = (self._shown_state or self._saved_state
                             or (self._ledger.sums, self._ledger.outer.momentum))
        self._ledger.close()
        self._buffers.close()
        self.parameters, self.stepped, self._merged, self._owed = {}, {}, {}, {}
        self.module, self.watch = torch.nn.Module(), Watch("", {})
