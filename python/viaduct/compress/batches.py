"""Batches of a script's data, and its model as a function of tensors."""
from __future__ import annotations

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Union, cast

import torch

from .needs import ExportError

Batch = Any
Inputs = Union[tuple, dict]
Tensors = tuple[torch.Tensor, ...]
Model = Callable[..., Tensors]
TARGETS = ("labels", "label", "label_ids", "target", "targets")


def is_indexed(data: Any) -> bool:
    """Whether it is a data set whose samples can be drawn by number."""
    return (hasattr(data, "__getitem__") and hasattr(data, "__len__")
            and not isinstance(data, torch.utils.data.IterableDataset))


class Data:
    """Batches of a data set, again and again.

    data: a Dataset (its samples are put together by `collate`), or what yields batches, such as a
    DataLoader.
    """

    def __init__(self, data: Any, batch_size: int = 1, collate: Callable | None = None):
        samples = hasattr(data, "__getitem__") and hasattr(data, "__len__")
        if samples and not isinstance(data, torch.utils.data.DataLoader):
            self.batches: Iterable = torch.utils.data.DataLoader(
                data, batch_size=batch_size, collate_fn=collate)
        elif iter(data) is data:     # a generator runs once
            self.batches = list(data)
        else:
            self.batches = data

    def __iter__(self) -> Iterator[Batch]:
        return iter(self.batches)


def first_field(batch: Batch) -> Any:
    if isinstance(batch, Mapping):
        return next(iter(batch.values()))
    return batch if isinstance(batch, torch.Tensor) else batch[0]


class FirstBatches:
    """Batches with about the first `count` samples of a data set, again and again."""

    def __init__(self, data: Iterable[Batch], count: int):
        self.data, self.count = data, count

    def __iter__(self) -> Iterator[Batch]:
        left = self.count
        for batch in self.data:
            yield batch
            left -= len(first_field(batch))
            if left <= 0:
                return


def count_of(data: Iterable[Batch]) -> int | None:
    """The number of batches, if it is known before a pass."""
    if isinstance(data, Data):
        return count_of(data.batches)
    if isinstance(data, FirstBatches):
        whole = count_of(data.data)
        first = None if whole is None else next(iter(data.data), None)
        if whole is None or first is None:
            return None
        return min(whole, -(-data.count // max(len(first_field(first)), 1)))
    try:
        return len(cast(Any, data))
    except (TypeError, NotImplementedError):        # a stream
        return None


def to_cpu(value: Any) -> Any:
    """The same batch with its tensors on the CPU."""
    if isinstance(value, torch.Tensor):
        return value.detach().cpu()
    if isinstance(value, Mapping):
        return {k: to_cpu(v) for k, v in value.items()}
    if isinstance(value, (tuple, list)):
        return type(value)(to_cpu(v) for v in value) if type(value) in (tuple, list) else value
    return value


def forward_names(model: torch.nn.Module) -> list[str]:
    """Names of the parameters of model.forward, without *args and **kwargs."""
    if hasattr(model, "get_base_model"):        # PEFT passes on what it does not name
        model = cast(Any, model).get_base_model()
    kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return [p.name for p in inspect.signature(model.forward).parameters.values() if p.kind in kinds]


def default_inputs(model: torch.nn.Module, batch: Batch) -> Inputs:
    """What the usual loop gives to the model: all of (x, ..., y) but y, or a dict's entries that
    forward knows, without labels."""
    if isinstance(batch, torch.Tensor):
        return (batch,)
    if isinstance(batch, Mapping):
        known = set(forward_names(model)) - set(TARGETS)
        return {k: v for k, v in batch.items() if k in known and isinstance(v, torch.Tensor)}
    if isinstance(batch, (tuple, list)) and batch:
        return tuple(batch[:-1]) if len(batch) > 1 else tuple(batch)
    raise ExportError(f"a batch is a {type(batch).__name__}; say how your loop calls the model: "
                      "run.export(inputs=lambda batch: (batch.x,))")


def values_of(given: Inputs) -> Tensors:
    """The tensors of a tuple or dict of inputs."""
    return tuple(given.values() if isinstance(given, Mapping) else given)


def target_of(batch: Batch) -> torch.Tensor | None:
    """The labels of (x, ..., y), or of a dict with `labels`."""
    if isinstance(batch, Mapping):
        return next((batch[k] for k in TARGETS if isinstance(batch.get(k), torch.Tensor)), None)
    if isinstance(batch, (tuple, list)) and len(batch) > 1 and isinstance(batch[-1], torch.Tensor):
        return batch[-1]
    return None


class Outputs(torch.nn.Module):
    """The model with tensors in, tensors out: what an ONNX graph can be.

    Of a Hugging Face output the tensors by their names, without caches; of tuples their tensors.
    """

    def __init__(self, model: torch.nn.Module, inputs: Inputs,
                 constants: Mapping[str, Any] | None = None):
        super().__init__()
        self.model, self.constants = model, dict(constants or {})
        self.keywords = list(inputs) if isinstance(inputs, Mapping) else None
        self.input_names = self.keywords or self._positional(len(inputs))
        self.output_names: list[str] = []
        self.eval()

    def _positional(self, count: int) -> list[str]:
        names = forward_names(self.model)[:count]
        return names + [f"input_{i}" for i in range(len(names), count)]

    def forward(self, *tensors: torch.Tensor) -> Tensors:
        out = (self.model(**dict(zip(self.keywords, tensors)), **self.constants) if self.keywords
               else self.model(*tensors, **self.constants))
        if isinstance(out, torch.Tensor):
            out = {"output": out}
        elif not isinstance(out, Mapping):
            out = {f"output_{i}" if i else "output": v for i, v in enumerate(out)}
        out = {k: v for k, v in out.items() if isinstance(v, torch.Tensor) and k != "loss"}
        self.output_names = list(out)
        return tuple(out.values())
