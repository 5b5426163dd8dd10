"""Lets a Hugging Face Trainer lend micro-batches. Its loader, counters and divisors stay.

The Trainer gets a step's losses with its last micro-batch. It replaces each NaN by a mean of the
earlier losses, so their order matters.
"""
from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import torch

from ... import patches
from . import steps, trl
from .steps import Rank, Steps, Training, standing_in
from .wishes import Obstacle, refuse, trusting, untested_version

Original = Callable[..., Any]
# A subclass with one of these may pass data beside the batch, which no guard would see.
METHODS = frozenset((
    "_inner_training_loop", "_run_epoch", "get_batch_samples", "_get_num_items_in_batch",
    "training_step", "_prepare_inputs", "_prepare_input", "compute_loss", "_compute_loss"))
_PURE = "its loss depends only on the batch and the weights"


def _untested_class(trainer: Any, trust: frozenset[str]) -> Obstacle | None:
    if name := min(METHODS.intersection(vars(trainer)) - trust, default=""):
        return Obstacle(f"the program has replaced its Trainer's {name}", trusting(name, _PURE))
    for kind in type(trainer).__mro__:
        if kind.__module__ == "transformers.trainer" or kind.__name__ in trust:
            continue
        if kind.__module__ in trl.MODULES:
            if version := untested_version("trl", trust):
                return version
        elif found := METHODS & vars(kind).keys():
            return Obstacle(f"{kind.__name__} has its own {min(found)}, and is not a tested class",
                            trusting(kind.__name__, _PURE))
    return None


def obstacle(trainer: Any, trust: frozenset[str]) -> Obstacle | None:
    args = trainer.args
    if not all(hasattr(trainer, name) for name in ("get_batch_samples", "_get_num_items_in_batch")):
        return Obstacle("its version of transformers is too old", "Upgrade it")
    if trainer.is_deepspeed_enabled:
        return Obstacle("it uses DeepSpeed")
    if getattr(trainer, "is_distributed_loading_by_transformers", False):
        return Obstacle("from_pretrained() has distributed its model", "Use the Trainer's `fsdp`")
    if "lomo" in str(args.optim).lower():
        return Obstacle("its optimizer changes the weights in each backward pass")
    if args.include_num_input_tokens_seen not in ("no", False):
        return Obstacle("with include_num_input_tokens_seen, all ranks meet after each micro-batch",
                        "Leave out that option")
    if trainer.accelerator.gradient_state.plugin_kwargs.get("sync_each_batch"):
        return Obstacle("with sync_each_batch, it sums the gradients of each micro-batch",
                        "Leave out that option")
    return _untested_class(trainer, trust) or untested_version("transformers", trust)


def training(trainer: Any) -> Training:
    def owners() -> list[object]:
        return [trainer]
    return Training(trainer.model_wrapped, trainer.args.device,
                    trainer.args.gradient_accumulation_steps, owners,
                    own_state=trl.STATE if trl.is_used(trainer) else frozenset())


class _Loop:
    def __init__(self, rank: Rank, trainer: Any) -> None:
        self._rank, self._trainer = rank, trainer
        self._steps: Steps | None = None
        self._position = self._size = 0
        self._losses: dict[int, torch.Tensor] = {}      # by the position
        self._skipped: Callable[[], object] | None = None   # while this rank has computed none

    def batches(self, original: Original, *arguments: Any, **keywords: Any) -> Any:
        batches, items = original(*arguments, **keywords)
        if batches:
            self._steps = self._steps or Steps(self._rank, training(self._trainer))
            self._position, self._size, self._losses = 0, len(batches), {}
            self._skipped = None
            self._steps.begin(is_whole=self._size == self._steps.shape.size)
            for position, batch in enumerate(batches):
                # Without average_tokens_across_devices, each rank has its own count of items.
                self._steps.lend(position, (batch, items, self._size))
        return batches, items

    def _borrowed(self, step: Original, model: Any, parcel: tuple[Any, Any, int]) -> Any:
        trainer, (batch, items, size) = self._trainer, parcel
        gradients = trainer.accelerator.gradient_state
        trainer.current_gradient_accumulation_steps = size
        gradients._set_sync_gradients(False)
        with trainer.accelerator.no_sync(model):
            loss = step(model, batch, items)
        gradients._set_sync_gradients(True)
        trainer.current_gradient_accumulation_steps = self._size
        return loss

    def step(self, original: Original, model: Any, inputs: Any,
             num_items_in_batch: Any = None) -> Any:
        """Stands in for training_step.

        Only the last call of a step returns a loss: that of all micro-batches of this rank.
        """
        if not (self._steps and self._steps.is_open):
            refuse("it calls training_step outside the Trainer's loop")
        position, self._position = self._position, self._position + 1
        if self._position == self._size:
            with self._steps.last(position, functools.partial(self._borrowed, original, model)):
                self._losses[position] = original(model, inputs, num_items_in_batch)
            return self._logged({**self._losses, **self._steps.end()})
        compute = functools.partial(self._own, self._steps, position, original, model, inputs,
                                    num_items_in_batch)
        if self._steps.skips(position):
            self._skipped = compute
        else:
            compute()
        return torch.zeros((), device=self._trainer.args.device)

    def _own(self, of_step: Steps, position: int, step: Original, model: Any, *more: Any) -> None:
        with of_step.own(position):
            self._losses[position] = step(model, *more)

    def substep(self, original: Original, *arguments: Any, **keywords: Any) -> Any:
        """Before a stop, a rank that has only lent makes the calls of a first forward pass."""
        control = original(*arguments, **keywords)
        stops = control.should_training_stop or control.should_epoch_stop
        if stops and self._skipped and not self._losses:
            with self._trainer.accelerator.no_sync(self._trainer.model_wrapped):
                self._skipped()
        return control

    def _logged(self, losses: dict[int, torch.Tensor]) -> torch.Tensor:
        """Adds up as the Trainer would, whose log replaces each loss that is not finite."""
        trainer = self._trainer
        total = torch.zeros((), device=trainer.args.device)
        steps_of_log = 1 + trainer.state.global_step - trainer._globalstep_last_logged
        for _, loss in sorted(losses.items()):
            if trainer.args.logging_nan_inf_filter:
                stand_in = (getattr(trainer, "_tr_loss", 0) + total) / steps_of_log
                total += torch.where(loss.isfinite(), loss, stand_in)
            else:
                total += loss
        return total

    def backward(self, original: Original, loss: torch.Tensor, **keywords: Any) -> Any:
        scale = self._steps.scale if self._steps and self._steps.is_open else 1.0
        return original(loss if scale == 1 else loss * scale, **keywords)

    def close(self) -> None:
        if self._steps:
            self._steps.close()


@contextlib.contextmanager
def _lending(rank: Rank, trainer: Any) -> Iterator[None]:
    if found := obstacle(trainer, rank.wishes.trust):
        refuse(*found)
    loop = _Loop(rank, trainer)
    with (contextlib.closing(loop), trl.metrics_of_rank(trainer, rank.place),
          standing_in(trainer, "get_batch_samples", loop.batches),
          standing_in(trainer, "training_step", loop.step),
          standing_in(trainer.callback_handler, "on_substep_end", loop.substep),
          standing_in(trainer.accelerator, "backward", loop.backward)):
        yield


def install(rank: Rank) -> None:
    def train(original: Original, trainer: Any, *arguments: Any, **keywords: Any) -> Any:
        if trainer.args.gradient_accumulation_steps == 1:
            steps.tell_of_one_batch(rank)
            return original(trainer, *arguments, **keywords)
        with _lending(rank, trainer):
            return original(trainer, *arguments, **keywords)

    patches.wrap("transformers.trainer:Trainer.train", train, optional=True)
