"""Lets Lightning's automatic optimization lend micro-batches. Its loader and counters stay."""
from __future__ import annotations

import contextlib
import functools
import inspect
import math
from collections.abc import Callable, Iterator
from typing import Any, NoReturn

import torch

from ... import patches, versions
from . import lightning_logs as logs
from . import models, steps
from .installed import is_library
from .steps import Rank, Steps, Training, standing_in
from .wishes import Obstacle, refuse, untested_version

Original = Callable[..., Any]
# They count batches or backward passes, or exchange the weights inside a step.
CALLBACKS = frozenset(("GradientAccumulationScheduler", "BatchSizeFinder", "LearningRateFinder",
                       "StochasticWeightAveraging", "SpikeDetection"))


def obstacle(trainer: Any, trust: frozenset[str]) -> Obstacle | None:
    module = trainer.lightning_module
    if not module.automatic_optimization:
        return Obstacle("it uses Lightning's manual optimization")
    if "dataloader_iter" in inspect.signature(module.training_step).parameters:
        return Obstacle("its training_step takes its batches from dataloader_iter")
    if getattr(module, "_compiler_ctx", None):
        return Obstacle("the whole LightningModule is compiled", "Compile the model inside it")
    if trainer.strategy.handles_gradient_accumulation:
        return Obstacle(f"it uses {type(trainer.strategy).__name__}")
    if found := CALLBACKS & {kind.__name__ for each in trainer.callbacks
                             for kind in type(each).__mro__}:
        return Obstacle(f"it uses {min(found)}")
    if getattr(trainer, "_val_check_time_interval", None) is not None or any(
            getattr(each, "_train_time_interval", None) or getattr(each, "_duration", None)
            for each in trainer.callbacks if is_library(type(each))):
        return Obstacle("it validates, saves or stops by a clock, which it reads in each "
                        "micro-batch", "Give these intervals in steps")
    if models.sharded_parts(module) and math.isinf(trainer.num_training_batches):
        return Obstacle("with FSDP2, the length of an epoch must be known", "Give the loader one")
    if not hasattr(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor"):
        return Obstacle("Viaduct does not know the loop of its Lightning",
                        f"Use version {versions.LENDING['lightning'][-1]}")
    return untested_version(type(trainer.fit_loop).__module__.partition(".")[0], trust)


def _validates_inside_steps(trainer: Any) -> bool:
    every = trainer.val_check_batch
    if not trainer.enable_validation:
        return False
    return every is None or (math.isfinite(every) and every != trainer.num_training_batches
                             and every % trainer.accumulate_grad_batches != 0) or (
        trainer.check_val_every_n_epoch is None)


def training(trainer: Any) -> Training:
    def owners() -> list[object]:
        return [trainer.datamodule, *trainer.optimizers,
                *(each for each in trainer.callbacks if not is_library(type(each)))]
    return Training(trainer.strategy.model, trainer.strategy.root_device,
                    trainer.accumulate_grad_batches, owners,
                    least=1 + _validates_inside_steps(trainer),
                    own_state=frozenset(("_metric_attributes",)), reduces_each=True)


class _Absent(dict):    # type: ignore[type-arg]
    """Stands for the outputs of a lent micro-batch, which exist only at the end of the step."""

    def _refuse(self, *_: object) -> NoReturn:
        refuse("on_train_batch_end reads `outputs`, which a lent micro-batch does not have",
               "Pass the values to self.log in training_step")

    __getitem__ = __contains__ = __iter__ = __len__ = _refuse
    get = keys = values = items = pop = copy = _refuse


class _Loop:
    def __init__(self, rank: Rank, trainer: Any) -> None:
        self._trainer, self._module = trainer, trainer.lightning_module
        self._loop = trainer.fit_loop.epoch_loop
        self._steps = Steps(rank, training(trainer))
        self._sharded = models.sharded_parts(self._module)
        self._moments: dict[int, logs.Moment] = {}
        self._position = -1
        # Lightning repeats its last save inside that step, and a save needs all ranks.
        self._resumed_step = trainer.global_step or None

    def flag(self, original: Original) -> None:
        """Skips Lightning's broadcast of a signal inside a step.

        It would hold all ranks at the same micro-batch.
        """
        if not self._steps.is_open:
            original()

    @contextlib.contextmanager
    def _without_sum(self) -> Iterator[None]:
        """Turns off the sum of gradients, which Lightning makes for FSDP2 in each micro-batch."""
        for part in self._sharded:
            part.set_requires_all_reduce(False, recurse=False)
        with self._trainer.strategy.block_backward_sync():
            yield
        for part in self._sharded:
            part.set_requires_all_reduce(True, recurse=False)

    def _holding(self, entries: list[logs.Entry]) -> contextlib.AbstractContextManager[None]:
        return standing_in(self._module, "log", functools.partial(logs.hold, self._module, entries))

    def _borrowed(self, optimizer: Any, arguments: Any) -> list[logs.Entry]:
        entries: list[logs.Entry] = []
        with self._without_sum(), self._holding(entries):
            self._loop.automatic_optimization._make_closure(arguments, optimizer, 1)()
        return entries

    def _begin(self, optimizer: Any, index: int) -> None:
        size, loop = self._steps.shape.size, self._loop.automatic_optimization
        if self._trainer.accumulate_grad_batches != size:
            refuse("accumulate_grad_batches changes during the training")
        self._steps.begin(is_whole=not index % size and not self._loop.batch_progress.is_last_batch
                          and index + size <= self._trainer.num_training_batches
                          and self._trainer.global_step != self._resumed_step)
        self._moments = {}
        # The step's first micro-batch would do this, but it may be lent or follow a borrowed one.
        if zero := type(loop)._make_zero_grad_fn(loop, index, optimizer):
            zero()

    def run(self, original: Original, optimizer: Any, index: int, arguments: Any) -> Any:
        position = index % self._steps.shape.size
        if not self._steps.is_open or position <= self._position:
            self._begin(optimizer, index)
        self._position, self._moments[position] = position, logs.moment(self._trainer)
        entries = self._moments[position].entries
        if self._loop._should_accumulate():
            self._steps.lend(position, arguments)
            if self._steps.skips(position):
                return _Absent()
            with self._steps.own(position), self._without_sum(), self._holding(entries):
                return original(optimizer, index, arguments)
        with (self._steps.last(position, functools.partial(self._borrowed, optimizer)),
              self._holding(entries)):
            outputs = original(optimizer, index, arguments)
        for lent, returned in self._steps.end().items():
            self._moments[lent].entries.extend(returned)
        logs.repeat(self._trainer, self._moments.values())
        self._moments = {}
        return outputs

    def backward(self, original: Original, loss: torch.Tensor, *arguments: Any,
                 **keywords: Any) -> Any:
        scale = self._steps.scale
        return original(loss if scale == 1 else loss * scale, *arguments, **keywords)

    @contextlib.contextmanager
    def lending(self) -> Iterator[None]:
        optimization = self._loop.automatic_optimization
        with (contextlib.closing(self._steps), standing_in(optimization, "run", self.run),
              standing_in(optimization, "_make_zero_grad_fn", lambda *_: None),
              standing_in(self._trainer.strategy, "backward", self.backward),
              standing_in(self._loop, "_broadcast_sigterm_tensor", self.flag)):
            yield


def install(rank: Rank) -> None:
    def fit(original: Original, loop: Any) -> None:
        trainer = loop.trainer
        loop.setup_data()       # with fewer ranks, this raises the accumulation
        if loop.skip:
            original(loop)
            return
        if found := obstacle(trainer, rank.wishes.trust):
            refuse(*found)
        if trainer.accumulate_grad_batches == 1:
            steps.tell_of_one_batch(rank)
            original(loop)
            return
        with _Loop(rank, trainer).lending():
            original(loop)

    for name in patches.LIGHTNING_LOOPS:
        if name.endswith("_FitLoop.run"):
            patches.wrap(name, fit, optional=True)
