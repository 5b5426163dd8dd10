"""Describes each update of an unchanged program, over the sites and under plain torchrun.

All tensors together get one sketch of a sample, because a save may be thousands of steps away.
A rank takes the gradients of the sites only where its own differ by rounding. Not run on a GPU.
"""
from __future__ import annotations

import collections
import gc
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Callable

import torch
import torch.distributed as dist
from torch.optim.optimizer import Optimizer

from ... import patches
from ...common.rehearsal.compare import COARSE, FINE, error_of
from ...common.rehearsal.files import GRADIENTS_FOLDER, append_line, read_json
from ...common.rehearsal.recorder import Gradients, Recorder, name_of
from ...common.tensors.local_shards import local
from ...common.tensors.sketches import sketch
from .. import channel
from . import files, lending
from .compare import GRADIENTS, LOSS, RATE, STATE, WEIGHTS, Update
from .pace import Pace

SAMPLE = 1 << 18        # elements of all tensors together


def describe(tensors: Sequence[torch.Tensor]) -> list[float]:
    """Gives the norm of all elements, and a sketch of evenly spread ones."""
    stride = sum(local(each).numel() for each in tensors) // SAMPLE | 1
    norms, samples = [], [torch.zeros(0, device="cpu")]
    for each in tensors:
        dense = local(each).detach().to_dense()
        flat = (torch.view_as_real(dense) if dense.is_complex() else dense).reshape(-1)
        norms.append(float(torch.linalg.vector_norm(flat.float())))
        samples.append(flat[::stride].float().cpu())
    return [math.hypot(*norms), *(each * stride ** 0.5 for each in sketch(torch.cat(samples))[1:])]


def _leaves(losses: Sequence[torch.Tensor]) -> list[torch.Tensor]:
    nodes: list[Any] = [each.grad_fn for each in losses if each.grad_fn]
    seen = set(nodes)
    for node in nodes:
        for earlier, _ in node.next_functions:
            if earlier and earlier not in seen:
                seen.add(earlier)
                nodes.append(earlier)
    return [node.variable for node in nodes if hasattr(node, "variable")]


def _state_of(optimizer: Any, weights: Sequence[torch.Tensor]) -> dict[str, list[float]]:
    name, by_key = type(optimizer).__name__, collections.defaultdict(list)
    for each in weights:
        for key, value in optimizer.state.get(each, {}).items():
            if torch.is_tensor(value) and type(local(value)) is torch.Tensor:
                by_key[f"{STATE.format(key)} {name}"].append(value)
    rates = {f"{RATE} {name}, group {number}": [float(group["lr"])]
             for number, group in enumerate(optimizer.param_groups, 1)
             if group.get("lr") is not None}
    return {**rates, **{key: describe(by_key[key]) for key in sorted(by_key)}}


class _OfProgram(Recorder):
    def __init__(self, start: Path, rank: int, root: str) -> None:
        super().__init__()
        self._path, self._pace = start / files.UPDATES.format(rank), Pace(start, rank, root)
        self._gradients = Gradients(start.parent.with_name(GRADIENTS_FOLDER))
        self._guide_path = start / files.GUIDE.format(rank)
        self._compares_shares = start.parent.name in lending.LEGS
        self._guide: list[Update] | None = None
        self._losses: list[float] = []
        self._parts: set[int] = set()       # the first weight of each update in this step
        self._step = self._count = 0
        self._has_optimizer: bool | None = None

    def after_backward(self, given: Any) -> None:
        """Notes the loss. A program without an optimizer makes an update after each pass."""
        losses = [each for each in (given if isinstance(given, (list, tuple)) else [given])
                  if torch.is_tensor(each) and each.numel() == 1]
        self._losses += [float(local(each).detach().real.sum()) for each in losses]
        if self._has_optimizer is None:
            self._has_optimizer = any(issubclass(type(each), Optimizer)
                                      for each in gc.get_objects())
        if losses and not self._has_optimizer:
            self._parts.clear()
            self._record(_leaves(losses), None, channel.steps() - 1)
            self._pace.after_update(self._step)

    def step_begins(self, optimizer: Any, given: tuple[Any, ...], options: dict[str, Any]) -> Any:
        self._has_optimizer = True
        return super().step_begins(optimizer, given, options)

    def before_update(self, optimizer: Any) -> None:
        weights = [each for group in optimizer.param_groups for each in group["params"]]
        self._record(weights, optimizer, channel.steps())

    def step_ends(self) -> None:
        super().step_ends()
        if not self._depth and self._step:
            self._pace.after_update(self._step)

    @torch.no_grad()
    def _record(self, weights: Sequence[torch.Tensor], optimizer: Any, run_step: int) -> None:
        trained = [each for each in weights if each.grad is not None]
        gradients = [local(each.grad) for each in trained if each.grad is not None]
        described = describe(gradients)
        if not weights or not (self._step or self._losses or described[0]):
            return      # PyTorch makes an empty step before it loads an optimizer's state
        if not self._parts or id(weights[0]) in self._parts:
            self._step, self._parts = self._step + 1, set()
        self._parts.add(id(weights[0]))
        on_gpu = any(each.device.type != "cpu" for each in weights)
        # Only the sum of two ranks has the same bits in any order. Hooks may add in 16 bits.
        rounds = on_gpu or (dist.is_initialized() and dist.get_world_size() > 2)
        changing = [each for each in weights if each.requires_grad or each.grad is not None]
        update: Update = {
            "step": self._step, "run_step": run_step, "applied": name_of(described),
            "allowed": {GRADIENTS: COARSE if rounds else FINE, LOSS: COARSE if on_gpu else FINE},
            "values": {WEIGHTS: describe(changing),
                       **(_state_of(optimizer, trained) if optimizer else {}),
                       LOSS: [sum(self._losses)], GRADIENTS: described}}
        if self._compares_shares:       # a rank then has other losses, and adds in another order
            is_coarse = on_gpu or any(each.element_size() < 4 for each in gradients)
            update["allowed"] = {GRADIENTS: COARSE if is_coarse else FINE, LOSS: math.inf}
        if rounds or self._compares_shares:
            self._pass_gradients(update, gradients)
        append_line(self._path, update)
        self._losses, self._count = [], self._count + 1
        self._pace.before_update()

    def _pass_gradients(self, update: Update, gradients: Sequence[torch.Tensor]) -> None:
        """Stores the gradients over the sites, and takes the stored ones under torchrun."""
        if not self._count:
            self._guide = read_json(self._guide_path)
        if self._guide is None:
            self._gradients.count(gradients)
            if self._gradients.has_room:
                self._gradients.keep(update["applied"], gradients)
        elif self._count < len(self._guide):
            other = self._guide[self._count]
            error = error_of(update["values"][GRADIENTS], other["values"][GRADIENTS])
            if 0 < error <= COARSE and self._gradients.has(other["applied"]):
                taken = self._gradients.load(other["applied"])
                if [each.shape for each in taken] == [each.shape for each in gradients]:
                    for own, its in zip(gradients, taken):
                        own.copy_(its)
                    update["applied"] = other["applied"]


def install(start: Path, rank: int, root: str) -> None:
    recorder = _OfProgram(start, rank, root)
    # A program may compile its step. The guard sets an attribute, so it takes no method.
    after_backward = torch._disable_dynamo(lambda *given: recorder.after_backward(*given))

    def backward(original: Callable[..., None], tensors: Any, *arguments: Any,
                 **keywords: Any) -> None:
        original(tensors, *arguments, **keywords)
        after_backward(tensors)

    patches.wrap("torch.autograd:backward", backward)
    recorder.listen()
