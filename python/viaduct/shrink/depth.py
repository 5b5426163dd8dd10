"""Removes layers from a model of transformers."""
from __future__ import annotations

import heapq
import math
from collections.abc import Sequence
from typing import Any

import torch

from ..compress import pretrained
from ..compress.needs import ExportError
from ..compress.progress import say
from . import rebuild
from .losses import Loss
from .task import Task
from .wishes import Wishes


def _skip(_: Any, args: Any, kwargs: Any, output: Any) -> Any:
    given = args[0] if args else kwargs["hidden_states" if "hidden_states" in kwargs else "x"]
    return given if isinstance(output, torch.Tensor) else (given, *output[1:])


class Depth:
    """A choice is the list of the layers that go."""

    def __init__(self, inner: Any, wishes: Wishes) -> None:
        """Refuses what the config alone shows."""
        self.key = "layer_numbers" if wishes.layer_numbers else "layers"
        self._stack, self._count = rebuild.stack_of(rebuild.empty(inner, self.key, {}), self.key)
        self._named = sorted(set(wishes.layer_numbers))
        self.placeholder = self._named or list(range(1, wishes.layers + 1))
        if len(self.placeholder) >= self._count or self.placeholder[-1] >= self._count:
            raise ExportError(f"export.shrink.{self.key} is {self._named or wishes.layers}, but "
                              f"the model has the layers 0 to {self._count - 1}, and one must stay")
        # Such as layer_types. A list of names of classes may have that length by chance.
        self._lists = {name: value for name, value in vars(inner.config).items()
                       if isinstance(value, (list, tuple)) and len(value) == self._count
                       and ("layer" in name or name.endswith("_pattern"))}
        for name, values in self._lists.items():
            if not self._named and any(value != values[0] for value in values):
                raise ExportError(f"the layers of {type(inner).__name__} differ in `{name}`, so "
                                  "name those that go: export.shrink.layer_numbers=[...]")
        self.empty = self._empty(inner, self.placeholder)

    def _empty(self, inner: Any, gone: Sequence[int]) -> Any:
        kept = [i for i in range(self._count) if i not in gone]
        return rebuild.empty(inner, self.key, {"num_hidden_layers": len(kept), **{
            name: [values[i] for i in kept] for name, values in self._lists.items()}})

    def cut(self, model: torch.nn.Module, gone: Sequence[int]) -> torch.nn.Module:
        inner, kept = pretrained.find(model), [i for i in range(self._count) if i not in gone]

        def source(name: str) -> str:
            number = rebuild.number_in(self._stack, name)
            return name if number is None else name.replace(
                f"{self._stack}.{number}.", f"{self._stack}.{kept[number]}.", 1)

        new = rebuild.fill(self._empty(inner, gone), inner, self.key, source)
        return rebuild.around(model, new)

    def switch_off(self, model: torch.nn.Module, gone: Sequence[int]) -> list[Any]:
        layers = pretrained.find(model).get_submodule(self._stack)
        return [layers[i].register_forward_hook(_skip, with_kwargs=True) for i in gone]

    def choose(self, model: torch.nn.Module, task: Task, loss: Loss) -> list[int]:
        """One after the other, the layer without which the output stays nearest to the teacher's.

        The harm of a layer mostly grows as others go. So its last value serves as a lower bound,
        and only the best candidates are measured again.
        """
        if self._named:
            return self._named
        with task.precision():
            wanted = [task.answer(model, batch) for batch in task.samples]

        def distance(gone: list[int]) -> float:
            try:
                student = self.cut(model, gone)
            except ExportError:     # a first layer that is unlike the others must stay
                return math.inf
            with task.precision():
                total = sum(loss.distance(task.answer(student, batch), answer, batch)
                            for batch, answer in zip(task.samples, wanted))
            return total if math.isfinite(total) else math.inf

        gone: list[int] = []
        reached = 0.0
        harms = [(-math.inf, layer, -1) for layer in range(self._count)]
        while len(gone) < len(self.placeholder):
            harm, layer, measured_at = heapq.heappop(harms)
            if measured_at == len(gone):
                gone.append(layer)
                reached += harm
                say(f"layer {layer} goes, {len(gone)} of {len(self.placeholder)}")
            else:
                heapq.heappush(harms, (distance([*gone, layer]) - reached, layer, len(gone)))
        return sorted(gone)

    def describe(self, gone: Sequence[int]) -> str:
        return f"{len(gone)} of {self._count} layers removed ({', '.join(map(str, gone))})"
