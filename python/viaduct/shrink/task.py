"""The model, the data and the loss that the script has named, as the recovery uses them."""
from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

import torch

from ..compress import pretrained
from ..compress.batches import Batch, Inputs, Outputs, Tensors, forward_names, to_cpu, values_of
from ..compress.needs import ExportError


def moved(value: Any, device: torch.device) -> Any:
    """The same batch with its tensors on a device."""
    if isinstance(value, torch.Tensor):
        return value.to(device)
    if isinstance(value, Mapping):
        return {key: moved(item, device) for key, item in value.items()}
    if type(value) in (tuple, list):
        return type(value)(moved(item, device) for item in value)
    return value


def clone(model: torch.nn.Module, memo: dict[int, Any] | None = None) -> torch.nn.Module:
    """memo: modules to put into the copy, by the id of those that they replace."""
    try:
        twin = copy.deepcopy(model, memo)
    except Exception as why:        # whatever an attribute raises that cannot be copied
        raise ExportError(f"the model cannot be copied ({type(why).__name__}: {why}), so it cannot "
                          "be both teacher and student. Name a plain module: "
                          "run.export(module=...)") from why
    if vars(twin).pop("_original_forward", None):       # Accelerate's may call the first model
        del twin.forward
    return twin


def plain(model: torch.nn.Module) -> torch.nn.Module:
    """In place: in float32, with adapters merged, and set to evaluate."""
    if getattr(getattr(model, "active_peft_config", None), "is_prompt_learning", False):
        raise ExportError("a learned prompt cannot be merged into the weights, so this model "
                          "cannot be shrunk. Train it with LoRA, or in full")
    if pretrained.merge_adapters(model) and hasattr(model, "get_base_model"):
        model = cast(Any, model).get_base_model()
    model.zero_grad(set_to_none=True)
    return model.float().eval()


@dataclass
class Task:
    """samples: a few training batches, which are the same at each start."""

    teacher: torch.nn.Module
    inputs: Callable[[Batch], Inputs]
    constants: Mapping[str, Any]
    samples: list[Batch]
    loss: Callable[[Any, Batch], torch.Tensor] | None = None
    student: Any = None     # a module, or a function that makes one
    seed: int = 0
    bf16: bool = False
    device: torch.device = field(init=False)

    def __post_init__(self) -> None:
        self.device = next(self.teacher.parameters()).device

    def tensors(self, batch: Batch) -> Tensors:
        return tuple(t.to(self.device) for t in values_of(self.inputs(to_cpu(batch))))

    def function(self, model: torch.nn.Module) -> Outputs:
        """Sets the model to evaluate."""
        constants = dict(self.constants)
        if "use_cache" in forward_names(model):
            constants["use_cache"] = False
        return Outputs(model, self.inputs(to_cpu(self.samples[0])), constants)

    def answer(self, model: torch.nn.Module, batch: Batch = None) -> Tensors:
        """To a batch, by default the first sample."""
        with torch.no_grad():
            return self.function(model)(*self.tensors(self.samples[0] if batch is None else batch))

    def precision(self) -> Any:
        """Without the cache, which keeps old weights for as long as any outer autocast is open."""
        return torch.autocast(self.device.type, torch.bfloat16, self.bf16, cache_enabled=False)

    @contextlib.contextmanager
    def seeded(self) -> Iterator[None]:
        """Equal random numbers on all ranks, which leave those of the run alone."""
        with torch.random.fork_rng([self.device] if self.device.type == "cuda" else []):
            torch.default_generator.manual_seed(self.seed)
            yield
