"""Tracks the models whose gradients cross sites, and decides when their rounds begin and end."""
from __future__ import annotations

import gc
import threading
import weakref
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from typing import Callable

import torch

from ...common.messages.mail import Mail
from ...common.messages.place import Place
from ...common.settings import Settings
from .. import channel
from ..folder import attach as folder
from ..group.observers import Treatment
from . import callers, folds, marks, masters
from .codec import rounding
from .replicas import Replicas
from .rounds import FindBuffers, Rounds, memory
from .site_waits import SiteWaits

CHECKED_STEPS = 16      # of each optimizer; Lookahead makes its copy only after some
SEARCHED_STEPS = (16, 128, 1024)        # for other weights of an optimizer's own


def parameters_of(optimizer: torch.optim.Optimizer) -> list[torch.Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _has_optimizer() -> bool:
    return any(issubclass(type(each), torch.optim.Optimizer) for each in gc.get_objects())


def _is_still(optimizer: torch.optim.Optimizer) -> bool:
    """Returns whether all learning rates of the optimizer are 0.

    Distributed checkpoints make such a step inside a save, to create the optimizer's state.
    """
    return all(group.get("lr") == 0 for group in optimizer.param_groups)


def _frozen(parameters: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Returns a copy of the first elements of each frozen floating-point parameter."""
    return {name: masters.sample(held, held).clone() for name, each in parameters.items()
            if not each.requires_grad and type(held := memory(each)) is torch.Tensor
            and held.layout == torch.strided and held.is_floating_point()
            and held.element_size() > 1 and not held.is_meta}


class Model:
    """Describes what one DDP holds, or FSDP2 over one group of replicas."""

    def __init__(self, module: torch.nn.Module, replicas: Replicas,
                 parameters: Callable[[], Mapping[str, torch.Tensor]]) -> None:
        self.module, self.replicas, self.parameters = module, replicas, parameters
        self.module_ids = {id(each) for each in module.modules()}
        self.rounds: Rounds | None = None
        self.thread = threading.get_ident()     # that trains it
        self.is_counted = False     # the sum of the newest forward pass
        self.is_in_step = False     # between a forward pass and its optimizer's step
        self.trains_in_eval_mode = False
        self.backward = -2          # autograd's number of the newest pass with a sum
        self.frozen: dict[str, torch.Tensor] = {}
        self.moving: set[str] = set()       # frozen, but changed during the training
        self.slots = folds.Slots(module)
        self.before_merge: tuple[str, torch.Tensor] | None = None   # a sample, until the next step
        # By the way of a call: after how many steps, and whether it had left out the step before.
        self.evaluated: dict[int, tuple[int, bool]] = {}
        self.reads: dict[int, tuple[int, bool]] = {}    # likewise, of its parameters
        self.optimized: set[str] = set()
        self.steps = 0              # in this start; several optimizers make one together

    @property
    def is_outside_backward(self) -> bool:
        return threading.get_ident() == self.thread and torch._C._current_graph_task_id() < 0

    @property
    def is_at_rest(self) -> bool:
        """Returns whether no backward pass needs the weights.

        A scaler may have skipped the step.
        """
        return self.is_outside_backward and (self.is_counted or not self.is_in_step)

    def changed_frozen(self, trained: Collection[str]) -> list[str]:
        """Returns the names of the frozen parameters with other values, apart from a cast."""
        held = {name: each for name, each in self.parameters().items()
                if name in self.frozen and name not in trained}
        return [name for name, values in _frozen(held).items()
                if values.shape == self.frozen[name].shape and not values.allclose(
                    masters.sample(self.frozen[name], memory(held[name])), 0, 0, True)]


class Models:
    """Decides how each model's gradients cross sites, and drives its rounds.

    ddp.py and fsdp.py report to it.
    """

    def __init__(self, place: Place, mail: Mail, settings: Settings, codec: str) -> None:
        self.place, self._mail, self._settings, self._codec = place, mail, settings, codec
        self.local = settings.local
        self.has_summed = False
        self.waits = SiteWaits(place, mail)
        self.open: dict[Model, Rounds] = {}
        self._owners: dict[int, tuple[Model, str]] = {}     # by the id of a parameter
        self._begun, self._first_step = 0, channel.steps()
        self._steps: Counter[int] = Counter()       # by the id of an optimizer
        self._stepping: torch.optim.Optimizer | None = None

    def refuse(self, why: str, instead: str = "") -> None:
        what, key = ("local steps", "`mode: local`") if self.local else ("a codec", "the codec")
        advice = f"{instead}, or remove" if instead else "Remove"
        channel.fail(f"this program cannot have {what}: {why}. {advice} {key} from sync.between.")

    def before_forward(self, model: Model, buffers: FindBuffers = tuple) -> None:
        """Prepares a model's weights for a forward pass. buffers: those that cross with a merge."""
        if torch._C._current_graph_task_id() >= 0:      # activation checkpointing repeats it
            return
        rounds = self.open.get(model)
        if torch.is_grad_enabled():
            model.is_counted, model.thread = False, threading.get_ident()
        if not rounds:
            return
        if not (torch.is_grad_enabled() and (model.module.training or model.trains_in_eval_mode)):
            self.evaluates(model)
            return
        model.is_in_step = True
        if rounds.was_loaded:
            model.frozen = _frozen(model.parameters())
        rounds.hide()
        rounds.end_step()
        if rounds.is_due or rounds.peers.position.sums <= CHECKED_STEPS:
            self._check_optimized(model, rounds)
        if rounds.is_due:
            self._check_frozen(model, rounds)
            rounds.depart(buffers)
        if rounds.is_merge_due:
            name, largest = max(rounds.stepped.items(), key=lambda item: item[1].numel())
            before = masters.sample(largest, largest).clone()
            if rounds.merge():
                model.before_merge = name, before

    def evaluates(self, model: Model, is_whole: bool = False) -> None:
        """Shows the merged weights to an evaluation, which this rank may make alone.

        It must judge the weights that a save would get, and ranks that each evaluate must decide
        alike. What happens in each step belongs to the training.
        is_whole: eval() of the whole model, which may also follow micro-batches without a step.
        """
        if not (model.is_at_rest or (is_whole and model.is_outside_backward)):
            return
        way = callers.stack()
        before, was_rare = model.evaluated.get(way, (None, False))
        if before == model.steps:
            return
        is_rare = before is not None and model.steps > before + 1
        model.evaluated[way] = model.steps, is_rare
        if before is None or is_rare or was_rare:       # a last evaluation may follow a regular one
            self.open[model].show(saves=False)

    def treatment(self, model: Model, sizes: Iterable[int]) -> Treatment:
        """Returns the treatment of an all_reduce of gradients with so many elements each.

        With local steps, it also counts the sum for the round.
        """
        self.has_summed = True
        if not self.local:
            return Treatment(rounding(self._codec, sizes))
        rounds = model.rounds or self._begin(model)
        backward = torch._C._current_graph_task_id()
        # Lightning makes one forward pass for both halves of a GAN, and freezes them in turn.
        if not model.is_counted or backward != model.backward:
            model.backward, model.is_in_step = backward, True
            trained = {name: each for name, each in model.parameters().items()
                       if each.requires_grad}
            for name, parameter in trained.items():
                owner, _ = self._owners.setdefault(id(parameter), (model, name))
                if owner is not model or model not in self.open:
                    self.refuse(f"two DDP models train '{name}' in turn", "Wrap it once")
            rounds.train(trained)
        if model.is_counted:    # a long backward pass must not look like a skipped step
            rounds.peers.further_sums += 1
        else:
            if rounds.is_due and not (model.module.training or model.trains_in_eval_mode):
                channel.notice("local-steps/eval-mode", "a rank trains on in eval mode, and has "
                               "missed a merge. Call model.train() after each evaluation.")
            model.is_counted, model.trains_in_eval_mode = True, not model.module.training
            rounds.count_sum()
        return marks.INSIDE

    def _begin(self, model: Model) -> Rounds:
        first = min(model.replicas.ranks)
        name = f"outer-{self._begun}-{first}"
        self._begun += 1
        rounds = Rounds(name, model.module, model.replicas, self._mail, self._settings, self._codec,
                        self.waits)
        # A model that begins much later was not training at the save, whose copy may be gone.
        if channel.steps() - self._first_step <= CHECKED_STEPS and (state := folder.kept(name)):
            rounds.resume(state)
        if self.place.rank == first:
            folder.keep(name, rounds.state)
        self.open[model] = model.rounds = rounds
        model.frozen = _frozen(model.parameters())
        return rounds

    def _stepped_by(self, optimizer: torch.optim.Optimizer) -> dict[Model, list[str]]:
        found: dict[Model, list[str]] = {}
        for parameter in parameters_of(optimizer):
            if owner := self._owners.get(id(parameter)):
                found.setdefault(owner[0], []).append(owner[1])
        return found

    def before_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._stepping = optimizer
        for model in self._stepped_by(optimizer):
            if not (self.open[model].is_shown and _is_still(optimizer)):
                self.open[model].hide()
            self._check_merge_lasts(model, self.open[model])
            self.open[model].peers.is_stepping = model.is_in_step = True

    def after_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._stepping = None
        self._steps[id(optimizer)] += 1
        if self._steps[id(optimizer)] == 1:     # a later optimizer may get the same id
            weakref.finalize(optimizer, self._steps.__setitem__, id(optimizer), 0)
        for model, names in self._stepped_by(optimizer).items():
            rounds = self.open[model]
            if self._steps[id(optimizer)] <= CHECKED_STEPS:
                self._check_optimizer(optimizer, rounds, names)
                rounds.watch.constraints.stepped(optimizer, names)
            model.steps += not rounds.peers.position.steps
            rounds.count_step([] if rounds.is_shown and _is_still(optimizer) else names)
            if self._steps[id(optimizer)] in SEARCHED_STEPS:
                rounds.watch.check_optimizer(optimizer, model.module, rounds.parameters)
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

    def _check_merge_lasts(self, model: Model, rounds: Rounds) -> None:
        if model.before_merge:
            (name, before), model.before_merge = model.before_merge, None
            if masters.is_undone(before, rounds.stepped[name], memory(rounds.parameters[name])):
                self.refuse(f"it keeps master weights of '{name}', and has undone a merge with "
                            "them", "Keep the weights only in the model")

    def _check_optimized(self, model: Model, rounds: Rounds) -> None:
        """Refuses a program in which a parameter changes without an optimizer of this rank.

        A clamp after skipped steps, or a step's trial, may come before any optimizer.
        """
        if self._stepping:      # this is its closure
            model.optimized.update(self._stepped_by(self._stepping).get(model, ()))
        sums = rounds.peers.position.sums
        altered = rounds.altered(n for n in rounds.parameters if n not in model.optimized)
        for name in altered[:1]:    # the verdict is the same for all
            if not self._steps and (sums >= CHECKED_STEPS or not _has_optimizer()):
                self.refuse(f"'{name}' changes, but no torch.optim.Optimizer has made a step. "
                            "Viaduct cannot see when an optimizer of another class changes the "
                            "weights, and needs that for merges and saves",
                            "Use an optimizer that derives from torch.optim.Optimizer")
            if self._steps and sums > 1:
                self.refuse(f"'{name}' changes, but no torch.optim.Optimizer of this rank has it. "
                            "Master weights, or ZeRO's parts at other ranks, would undo each "
                            "merge. Viaduct cannot see the steps of an optimizer of another class",
                            "Give the model's own parameters to a torch.optim.Optimizer")

    def _check_frozen(self, model: Model, rounds: Rounds) -> None:
        for name in model.changed_frozen(rounds.parameters):
            model.moving.add(name)
            channel.notice("local-steps/frozen", f"'{name}' changes without a gradient, and is not "
                           "merged. If it is a moving average, it follows this site's weights, and "
                           "differs a little between the sites.")

    def _check_folded(self, model: Model, rounds: Rounds) -> None:
        changed = set(model.changed_frozen(rounds.parameters)) - model.moving
        if into := min(changed, default="") or model.slots.first_new(rounds.parameters.values()):
            channel.notice("local-steps/folded", f"the program has folded '{rounds.left}' into "
                           f"'{into}' before it was merged, so the model lacks the other sites' "
                           "last local steps. Call the model's state_dict() before the folding.")

    def show(self, model: Model, saves: bool, only: Collection[str] | None = None) -> None:
        """Shows the merged weights, and tells the user of tensors that stay as they are.

        A reader must not get this site's own weights unawares.
        """
        rounds = self.open[model]
        altered = rounds.show(saves, only)
        if rounds.is_shown and rounds.left and not rounds.was_loaded:
            self._check_folded(model, rounds)
        if altered and not rounds.was_loaded:
            channel.notice("local-steps/altered", f"the program has changed '{altered[0]}' since "
                           "its optimizer's step, as by a mask or a moving average. At "
                           f"{callers.line()}, such tensors stay as they are, without the other "
                           "sites' newest local steps. Copy state_dict() before such a change.")

    def finish(self, models: Iterable[Model], shows: bool) -> None:
        """Closes the rounds of models that train no more.

        shows: the program may still read them.
        """
        for model in list(models):
            rounds = self.open.pop(model)
            if shows:
                rounds.show(saves=False)
            for parameter in rounds.parameters.values():
                del self._owners[id(parameter)]
            rounds.close()

    def holding(self, module: torch.nn.Module) -> list[Model]:
        """Returns the open models that have a part of this module."""
        return [model for model in self.open
                if any(id(each) in model.module_ids for each in module.modules())]
