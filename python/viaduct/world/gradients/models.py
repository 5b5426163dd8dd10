"""The models whose gradients cross sites, and when their rounds begin and end."""
from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Callable

import torch

from ...loop.settings import LocalSteps
from .. import channel
from ..folder import attach as folder
from ..group.observers import Treatment
from ..mail import Mail
from ..place import Place
from . import marks, masters
from .codec import rounding
from .replicas import Replicas
from .rounds import Rounds, memory

CHECKED_STEPS = 16      # of each optimizer; Lookahead makes its copy only after some


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


class Model:
    """What one DDP holds, or FSDP2 over one group of replicas."""

    def __init__(self, module: torch.nn.Module, replicas: Replicas,
                 parameters: Callable[[], Mapping[str, torch.Tensor]]) -> None:
        self.module, self.replicas, self.parameters = module, replicas, parameters
        self.module_ids = {id(each) for each in module.modules()}
        self.rounds: Rounds | None = None
        self.thread = threading.get_ident()     # that trains it
        self.is_counted = False     # the sum of the newest forward pass
        self.is_in_step = False     # between a forward pass and its optimizer's step
        self.trains_in_eval_mode = False
        self.has_new_round = False  # and no broadcast of buffers in it
        self.optimized: set[str] = set()
        self.steps = 0              # in this start; several optimizers make one together


class Models:
    """ddp.py and fsdp.py report to it."""

    def __init__(self, place: Place, mail: Mail, local: LocalSteps | None, codec: str) -> None:
        self.place, self._mail, self.local, self._codec = place, mail, local, codec
        self.has_summed = False
        self.open: dict[Model, Rounds] = {}
        self._owners: dict[int, tuple[Model, str]] = {}     # by the id of a parameter
        self._begun, self._first_step = 0, channel.steps()
        self._steps: Counter[int] = Counter()       # by the id of an optimizer

    def refuse(self, why: str, instead: str = "") -> None:
        what, key = ("local steps", "`mode: local`") if self.local else ("a codec", "the codec")
        advice = f"{instead}, or remove" if instead else "Remove"
        channel.fail(f"this program cannot have {what}: {why}. {advice} {key} from sync.between.")

    def before_forward(self, model: Model) -> None:
        if torch._C._current_graph_task_id() >= 0:      # activation checkpointing repeats it
            return
        rounds = self.open.get(model)
        if torch.is_grad_enabled():
            model.is_counted, model.thread = False, threading.get_ident()
        if not rounds:
            return
        if torch.is_grad_enabled() and (model.module.training or model.trains_in_eval_mode):
            model.is_in_step = True
            rounds.hide()
            if rounds.is_due or rounds.peers.position.sums <= CHECKED_STEPS:
                self._check_optimized(model, rounds)
            if rounds.is_due:
                rounds.merge()
                model.has_new_round = True
        elif rounds.is_due and not (rounds.is_shown or model.is_in_step or model.module.training):
            rounds.show(saves=False)        # an evaluation, perhaps of this rank alone

    def treatment(self, model: Model, sizes: Iterable[int]) -> Treatment:
        """Of an all_reduce of gradients with so many elements each."""
        self.has_summed = True
        if not self.local:
            return Treatment(rounding(self._codec, sizes))
        if not model.is_counted:
            model.is_counted = model.is_in_step = True
            model.trains_in_eval_mode = not model.module.training
            trained = {name: each for name, each in model.parameters().items()
                       if each.requires_grad}
            rounds = model.rounds or self._begin(model, self.local)
            for name, parameter in trained.items():
                owner, _ = self._owners.setdefault(id(parameter), (model, name))
                if owner is not model or model not in self.open:
                    self.refuse(f"two DDP models train '{name}' in turn", "Wrap it once")
            rounds.count_sum(trained)
        elif model.rounds:      # a long backward pass must not look like a skipped step
            model.rounds.peers.advance(model.rounds.peers.position)
        return marks.INSIDE

    def _begin(self, model: Model, settings: LocalSteps) -> Rounds:
        first = min(model.replicas.ranks)
        name = f"outer-{self._begun}-{first}"
        self._begun += 1
        rounds = Rounds(name, model.module, model.replicas, self._mail, settings, self._codec)
        # A model that begins much later was not training at the save, whose copy may be gone.
        if channel.steps() - self._first_step <= CHECKED_STEPS and (state := folder.kept(name)):
            rounds.resume(state)
        if self.place.rank == first:
            folder.keep(name, rounds.state)
        self.open[model] = model.rounds = rounds
        return rounds

    def _stepped_by(self, optimizer: torch.optim.Optimizer) -> dict[Model, list[str]]:
        found: dict[Model, list[str]] = {}
        for parameter in parameters_of(optimizer):
            if owner := self._owners.get(id(parameter)):
                found.setdefault(owner[0], []).append(owner[1])
        return found

    def before_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        for model in self._stepped_by(optimizer):
            self.open[model].hide()
            self.open[model].peers.is_stepping = model.is_in_step = True

    def after_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._steps[id(optimizer)] += 1
        for model, names in self._stepped_by(optimizer).items():
            if self._steps[id(optimizer)] <= CHECKED_STEPS:
                self._check_optimizer(optimizer, self.open[model], names)
            model.steps += not self.open[model].peers.position.steps
            self.open[model].count_step(names)
            model.optimized.update(names)
            model.is_in_step = False

    def _check_optimizer(self, optimizer: torch.optim.Optimizer, rounds: Rounds,
                         names: list[str]) -> None:
        kind = type(optimizer)
        if kind.__module__.startswith("torch.optim."):
            return
        for name in (names[0], names[-1], max(names, key=lambda n: rounds.stepped[n].numel())):
            if path := masters.find(optimizer, rounds.stepped[name],
                                    memory(rounds.parameters[name])):
                self.refuse(f"{kind.__name__} keeps master weights of '{name}' in `{path}`, and "
                            "would undo each merge", "Use fp32 weights with torch.autocast")

    def _check_optimized(self, model: Model, rounds: Rounds) -> None:
        """Where the first steps were skipped, a clamp may come before any optimizer."""
        for name in rounds.altered(n for n in rounds.parameters if n not in model.optimized):
            if self._steps or rounds.peers.position.sums >= CHECKED_STEPS:
                self.refuse(f"'{name}' changes, but no torch.optim.Optimizer of this rank has it. "
                            "Master weights, or ZeRO's parts at other ranks, would undo each merge",
                            "Give the model's own parameters to the optimizer")

    def finish(self, models: Iterable[Model], shows: bool) -> None:
        """These train no more. shows: the program may still read them."""
        for model in list(models):
            rounds = self.open.pop(model)
            if shows:
                rounds.show(saves=False)
            for parameter in rounds.parameters.values():
                del self._owners[id(parameter)]
            rounds.close()

    def holding(self, module: torch.nn.Module) -> list[Model]:
        """The open models that have a part of it."""
        return [model for model in self.open
                if any(id(each) in model.module_ids for each in module.modules())]
