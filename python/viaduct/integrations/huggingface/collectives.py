"""An Accelerator's process count and collectives over all sites, and the settings it refuses."""
from __future__ import annotations

import functools
import sys
from typing import TYPE_CHECKING, Any

import accelerate
import torch
from accelerate.utils import DistributedType, recursively_apply

from ...adapter import SourceError
from ...versions import ACCELERATE, older, upgrade
from ..adapt import OR_TORCHRUN
from ..world import world

if TYPE_CHECKING:
    from accelerate import Accelerator as Base
else:
    Base = object

UNFIT = (DistributedType.DEEPSPEED, DistributedType.MEGATRON_LM, DistributedType.XLA)
# Its loaders broadcast the main process's weights inside the site. A script may call them itself.
FSDP_LOADERS = "accelerate.utils.fsdp_utils"


def check_accelerator(accelerator: Base) -> None:
    """Refuses what would not train as under torchrun."""
    if older(accelerate.__version__, ACCELERATE):
        raise RuntimeError(f"Viaduct's adapters need accelerate {ACCELERATE} or newer; this is "
                           f"{accelerate.__version__}. {upgrade('accelerate', ACCELERATE)}."
                           + OR_TORCHRUN)
    state, config = accelerator.state, accelerator.parallelism_config
    if accelerator.distributed_type in UNFIT or getattr(state, "deepspeed_plugin", None):
        raise ValueError("DeepSpeed, Megatron-LM and XLA keep gradients and optimizer state where "
                         "Viaduct cannot average and save them. Use DDP, or FSDP with version 2."
                         + OR_TORCHRUN)
    if getattr(getattr(state, "fsdp_plugin", None), "fsdp_version", 2) != 2:
        raise ValueError("FSDP 1 flattens the parameters, so Viaduct cannot average and save "
                         "them. Set the FSDP version to 2." + OR_TORCHRUN)
    if config and config.non_data_parallel_size > 1:
        raise ValueError("the adapters give each rank its own samples, so they take no tensor, "
                         "context or sequence parallelism. Write the loop with "
                         "viaduct.join(model, data_mesh=...)." + OR_TORCHRUN)
    if state.num_processes != world().site_size:
        raise ValueError(f"this site has {world().site_size} ranks, but Accelerate sees "
                         f"{state.num_processes}. Without GPUs, set Accelerator(cpu=True) or "
                         "TrainingArguments(use_cpu=True).")


def _check_may_leave(value: object) -> None:
    """Predictions, labels and inputs have a dimension for the batch. A loss or a count has none."""
    if world().spans_sites and world().hooks.guard and (
            not isinstance(value, torch.Tensor) or value.dim()):
        raise SourceError("a gather or reduce of the accelerator could carry samples of a "
                          "restricted source to other sites. Give it only tensors without "
                          "dimensions, such as (predictions == labels).sum().")


class Collectives(Base):
    """Mixed into an Accelerator."""

    @property
    def num_processes(self) -> int:
        return world().size

    @property
    def process_index(self) -> int:
        return world().rank

    @property
    def is_main_process(self) -> bool:
        if sys._getframe(1).f_globals.get("__name__") == FSDP_LOADERS:
            return world().site_rank == 0
        return world().is_main

    @property
    def is_last_process(self) -> bool:
        return world().rank == world().size - 1

    def prepare(self, *args: object, **options: object) -> Any:
        """Each site shards and loads its own model, also where a tool has replaced the loader."""
        with world().as_own_job():
            return super().prepare(*args, **options)

    def on_main_process(self, function: Any = None) -> Any:
        return self.on_process(function, 0)

    def on_last_process(self, function: Any) -> Any:
        return self.on_process(function, -1)

    def on_process(self, function: Any = None, process_index: int | None = None) -> Any:
        """Accelerate's own decorators ask its state, which knows one site."""
        if function is None:
            return functools.partial(self.on_process, process_index=process_index)

        @functools.wraps(function)
        def guarded(*args: object, **options: object) -> Any:
            chosen = self.is_main_process if process_index == 0 else (
                process_index in (self.process_index, self.process_index - self.num_processes))
            return function(*args, **options) if chosen else None

        return guarded

    def gather(self, tensor: object) -> Any:
        def one(mine: torch.Tensor) -> torch.Tensor:
            _check_may_leave(mine)
            if world().size == 1 and world().planned_size == 1:
                return mine
            return torch.cat([torch.atleast_1d(each) for each in world().gather_tensors(mine)])

        return recursively_apply(one, tensor, error_on_other_type=True)

    def gather_for_metrics(self, input_data: object, use_gather_object: bool = False) -> Any:
        try:
            recursively_apply(lambda tensor: tensor, input_data, error_on_other_type=True)
        except TypeError:
            use_gather_object = True
        if not use_gather_object:
            return super().gather_for_metrics(input_data)
        _check_may_leave(input_data)
        if isinstance(input_data, torch.Tensor):
            items = [row for each in world().gather_tensors(input_data) for row in each]
        else:
            items = [item for each in world().gather_values(input_data) for item in each]
        remainder = self.gradient_state.remainder
        return items[:remainder] if self.gradient_state.end_of_dataloader and (
            remainder > 0) else items

    def reduce(self, tensor: object, reduction: str = "sum", scale: float = 1.0) -> Any:
        """`scale` is for XLA only."""
        def one(mine: torch.Tensor) -> torch.Tensor:
            _check_may_leave(mine)
            parts = torch.stack(world().gather_tensors(mine.detach()))
            if reduction == "max":
                return parts.amax(0)
            total = parts.sum(0, dtype=mine.dtype)
            return total / len(parts) if reduction == "mean" else total

        return recursively_apply(one, tensor, error_on_other_type=True)

    def pad_across_processes(self, tensor: object, dim: int = 0, pad_index: int = 0,
                             pad_first: bool = False) -> Any:
        def one(mine: torch.Tensor) -> torch.Tensor:
            if not -mine.dim() <= dim < mine.dim():
                return mine
            shape = list(mine.shape)
            shape[dim] = max(world().gather_values(shape[dim])) - shape[dim]
            filler = mine.new_full(shape, pad_index)
            return torch.cat([filler, mine] if pad_first else [mine, filler], dim)

        return recursively_apply(one, tensor, error_on_other_type=True)
