"""Notices, by PyTorch's hooks, what would train something else than the script means."""
from __future__ import annotations

import functools
import random
import traceback
import weakref
from collections.abc import Iterable, Iterator, Mapping
from typing import Callable

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)
from torch.utils.data import DataLoader, Sampler

from ....common.tensors.local_shards import is_distributed
from ...state.capture import State
from . import untouched

TRIAL_SEALS = 3


def flat(values: Iterable[object]) -> Iterator[object]:
    """The objects inside lists, tuples and dicts."""
    for value in values:
        if isinstance(value, (list, tuple, dict)):
            yield from flat(value.values() if isinstance(value, dict) else value)
        else:
            yield value


def draws(value: object) -> bool:
    """Whether it is a random generator, a loader or a sampler."""
    return isinstance(value, (torch.Generator, random.Random, DataLoader, Sampler)) or type(
        value).__module__.startswith("numpy.random")


class GradHooks:
    """Knows of each gradient whether it is averaged, and whether an optimizer has used it."""

    def __init__(self, state: State, parameters: Mapping[str, torch.Tensor]) -> None:
        self._state, self._parameters = state, parameters
        self._name = {id(parameter): name for name, parameter in parameters.items()}
        self.own: set[str] = set()          # gradients of this rank alone
        self._unused: set[str] = set()      # averaged, but no optimizer has made a step since
        self.computed = False               # a backward pass has run since forget_backward()
        self.accumulates = False            # one has run since the last average
        self._passes: dict[str, int] = {}   # so many have reached each parameter
        self._is_sharded = any(map(is_distributed, parameters.values()))
        self._used: dict[str, tuple[weakref.ref[torch.Tensor], int]] = {}
        self._adds_up = False               # the script does not zero gradients after a step
        self._averages = self._seals = 0
        self._stepped_at: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        self._unchecked: list[Optimizer] = []
        self._depth: weakref.WeakKeyDictionary[Optimizer, int] = weakref.WeakKeyDictionary()
        self._hooks = [register_optimizer_step_pre_hook(self._before_step),
                       register_optimizer_step_post_hook(self._on_step)]
        for name, parameter in parameters.items():
            if parameter.is_floating_point() or parameter.is_complex():
                trained = parameter.requires_grad       # the hook stays for when it thaws
                parameter.requires_grad_(True)
                self._hooks.append(parameter.register_post_accumulate_grad_hook(
                    functools.partial(self._on_gradient, name)))
                parameter.requires_grad_(trained)

    def close(self) -> None:
        """PyTorch is as before."""
        untouched.release_all()
        for hook in self._hooks:
            hook.remove()

    def names_of(self, parameters: Iterable[torch.Tensor]) -> list[str]:
        """Raises for one that the run does not know."""
        try:
            return [self._name[id(parameter)] for parameter in parameters]
        except KeyError:
            raise ValueError("run.average(only=...) has a parameter that belongs neither to the "
                             "model nor to a module in viaduct.join(state=...).") from None

    def averaged(self, names: Iterable[str]) -> None:
        """run.average() has replaced these gradients."""
        self._unused.update(names)
        self.own.difference_update(names)
        self._averages += 1
        self.accumulates = False

    def forget_backward(self) -> None:
        self.computed, self._passes = False, {}

    def has_fewer_passes(self, batches: int) -> bool:
        """Since forget_backward(). FSDP2 and CUDA graphs may make some that no hook sees."""
        return batches > 1 and not self._is_sharded and (
            max(self._passes.values(), default=batches) < batches)

    def pending(self) -> list[str]:
        """Gradients that the script still needs, so that a seal must keep them."""
        untouched.release_all()
        # In the first steps nobody knows yet whether the script zeroes them.
        keeps_all = self._adds_up or self._seals < TRIAL_SEALS
        self._seals += 1
        return sorted(name for name in (self._parameters if keeps_all else self.own | self._unused)
                      if self._parameters[name].grad is not None)

    def kept(self) -> list[str]:
        """For a seal."""
        return sorted(self.own)

    def restore(self, own: Iterable[str], pending: Iterable[str]) -> None:
        """From kept() and pending()."""
        self.own = set(own)
        self._unused = set(pending) - self.own
        self._averages += bool(self._unused)

    def _on_gradient(self, name: str, parameter: torch.Tensor) -> None:
        self.own.add(name)
        self.accumulates = True
        self.computed, self._passes[name] = True, self._passes.get(name, 0) + 1
        used = self._used.pop(name, None)
        gradient = parameter.grad
        if (used and gradient is not None and used[0]() is gradient
                and gradient._version == used[1] + 1):
            self._adds_up = True        # the only change since the step is this addition

    def _before_step(self, optimizer: Optimizer, *_: object) -> None:
        self._depth[optimizer] = self._depth.get(optimizer, 0) + 1

    def _on_step(self, optimizer: Optimizer, *_: object) -> None:
        """After the step, because a closure may compute and average the gradients inside it."""
        self._depth[optimizer] = max(self._depth.get(optimizer, 0) - 1, 0)
        if self._depth[optimizer]:      # of super().step()
            return
        stepped = [p for group in optimizer.param_groups for p in group["params"]
                   if p.grad is not None]
        names = [self._name[id(p)] for p in stepped if id(p) in self._name]
        kind = type(optimizer).__name__
        if len(names) < len(stepped):
            self._check_strangers(kind, [p for p in stepped if id(p) not in self._name])
        if not names:
            return
        own = next((name for name in names if name in self.own), None)
        if own or self._stepped_at.get(optimizer, 0) == self._averages:
            # torch.distributed.checkpoint fills an empty state by a step with zeros and lr=0.
            if any(frame.f_code.co_name == "_init_optim_state"
                   for frame, _ in traceback.walk_stack(None)):
                return
            raise RuntimeError(
                f"{kind}.step() used a gradient of '{own or names[0]}' that only this rank has. "
                "Call run.average() after the last backward() and before each optimizer's step.")
        if optimizer not in self._stepped_at:
            self._unchecked.append(optimizer)
        self._stepped_at[optimizer] = self._averages
        self._unused.difference_update(names)
        if self._seals <= TRIAL_SEALS:
            self._used.update({self._name[id(p)]: (weakref.ref(p.grad), p.grad._version)
                               for p in stepped if id(p) in self._name})

    def _check_strangers(self, kind: str, tensors: list[torch.Tensor]) -> None:
        """An optimizer may work on inputs, or on copies of the weights that its state has."""
        named = {id(parameter) for parameter in self._state.parameters().values()}
        for tensor in tensors:
            if id(tensor) in named or (isinstance(tensor, torch.nn.Parameter)
                                       and not self._state.covers(tensor)):
                raise RuntimeError(
                    f"{kind}.step() trains a parameter of shape {tuple(tensor.shape)} that was not "
                    "in the model at viaduct.join, so each site would train its own. Build, wrap "
                    "and shard the model before viaduct.join, and name further models there, as "
                    'in state={"critic": critic}.')

    @property
    def has_unchecked(self) -> bool:
        """Whether check_optimizers() has work."""
        return bool(self._unchecked)

    def check_optimizers(self, named: Mapping[str, object], notice: Callable[[str, str], None]
                         ) -> None:
        """After a capture. A container may hold an optimizer, so its tensors count as proof."""
        known = self._state.optimizers()
        for optimizer in self._unchecked:
            kind = type(optimizer).__name__
            tensors = [value for value in flat(optimizer.state.values())
                       if isinstance(value, torch.Tensor) and value.dim()]
            if not any(optimizer is other for other in known) and not all(
                    map(self._state.covers, tensors)):
                raise RuntimeError(f"the state of {kind} would be lost at a restart. Name it: "
                                   'viaduct.join(model, state={"optimizer": optimizer}).')
            if "initial_lr" in optimizer.param_groups[0] and not _schedule_in(named):
                notice("state_not_named",
                       f"{kind} seems to have a schedule that is not in the run's state. After a "
                       'restart it would begin again. Name it: run.state["schedule"] = schedule.')
        self._unchecked = []


def _schedule_in(named: Mapping[str, object]) -> object:
    """Any object that can be saved may be one, or contain one."""
    return next((value for value in flat(named.values()) if hasattr(value, "state_dict")
                 and not isinstance(value, (torch.nn.Module, Optimizer))
                 and type(value).__name__ != "GradScaler"), None)
