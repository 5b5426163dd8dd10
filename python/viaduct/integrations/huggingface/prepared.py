"""What viaduct.Accelerator.prepare() returns in a run, and its own state."""
from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from accelerate.optimizer import AcceleratedOptimizer
from accelerate.scheduler import AcceleratedScheduler

from ..adapt import naming_torchrun
from ..held import Held
from ..world import World, world
from .batches import Evaluation, Prepared, Training
from .order import give_generator

if TYPE_CHECKING:
    import torch
    from accelerate import DataLoaderConfiguration
    from torch.utils.data import DataLoader

    from .accelerator import InRun


class Optimizer(AcceleratedOptimizer):
    """The run checks the gradients in each step, and may refuse them."""

    def step(self, *args: object, **options: object) -> Any:
        with naming_torchrun():
            return super().step(*args, **options)


class Scheduler(AcceleratedScheduler):
    """Accelerate makes one step of a schedule for each process, here for those of all sites."""

    def step(self, *args: object, **options: object) -> None:
        if not (self.step_with_optimizer and self.gradient_state.sync_gradients) or (
                self.split_batches or any(each.step_was_skipped for each in self.optimizers)):
            super().step(*args, **options)
            return
        # The run lets the schedule follow the samples, but only those of data with a length.
        schedule = self.scheduler
        data = getattr(self.gradient_state.active_dataloader, "dataset", ())
        has_length = hasattr(data, "__len__") or world().has_sources
        for _ in range(world().planned_size if has_length else world().size):
            if not hasattr(schedule, "total_steps") or schedule._step_count <= schedule.total_steps:
                schedule.step(*args, **options)


class Loader(Prepared):
    """Only the loop tells which loader trains. Its other passes are evaluations."""

    def __init__(self, owner: InRun, everyone: World, loader: DataLoader[object],
                 config: DataLoaderConfiguration, device: torch.device | None) -> None:
        args = everyone, loader, config, device
        super().__init__(*args)
        self._owner, self._args = owner, args
        self.evaluation = Evaluation(*args)
        self.training: Training | None = None
        sampler = getattr(self.base_dataloader.batch_sampler, "sampler", None)
        if not self._config.use_seedable_sampler and world().planned_size > 1:
            give_generator(sampler)

    def train(self) -> Training:
        self.training = Training(*self._args)
        return self.training

    def __len__(self) -> int:
        if not self._owner.looped:      # a schedule made from it must be the same after a restart
            return self.evaluation.length(world().planned_size, 0)
        if self.training is None or world().left or self.is_stream:
            return len(self.evaluation)
        return len(self.training.loader)

    def __iter__(self) -> Iterator[Any]:
        return self._owner.batches_of(self)


class Counter:
    """accelerator.step, by which accumulate() counts batches, and what else the loop changes."""

    def __init__(self, owner: InRun) -> None:
        self._owner = owner
        self._held = Held({}, {"project": (owner.project_configuration, ["iteration"]),
                               "accumulation": (owner.gradient_state.plugin_kwargs, ["num_steps"])})

    def kept_objects(self) -> list[object]:
        return self._held.kept_objects()

    def state_dict(self) -> dict[str, Any]:
        return {"step": self._owner.step, "held": self._held.save(),
                "trigger": self._owner.flag_tensor,
                "batches": self._owner.gradient_accumulation_steps}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._held.load(state.get("held", {}))
        self._owner.flag_tensor = state.get("trigger")
        # Another site, or the script before a resume, may have had another accumulation.
        batches = self._owner.gradient_accumulation_steps
        saved = state.get("batches", batches)
        self._owner.step = state["step"] if saved == batches else state["step"] // saved * batches
