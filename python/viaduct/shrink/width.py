"""Removes attention heads, or channels of the MLP, from each layer of a model of transformers.

The tensors to cut are those whose shape changes with the config.
"""
from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import torch

from ..compress import pretrained
from ..compress.needs import ExportError
from . import rebuild
from .losses import Loss
from .task import Task

Choice = Sequence[Sequence[int]]
MLP_KEYS = ("intermediate_size", "ffn_dim", "hidden_dim", "n_inner")


class Width:
    """A choice has the heads or channels that stay, for each layer."""

    key = unit = ""

    def __init__(self, inner: Any, changes: dict[str, int], units: int, kept: int,
                 unit_size: int) -> None:
        """Refuses what the config alone shows. unit_size: the values of one head or channel."""
        self._changes, self._units, self._unit_size = changes, units, unit_size
        before = rebuild.empty(inner, self.key, {})
        self._stack, count = rebuild.stack_of(before, self.key)
        self.empty = rebuild.empty(inner, self.key, changes)
        self.placeholder = [self._best(torch.arange(units, 0, -1.0), kept)] * count
        shapes = {name: p.shape for name, p in self.empty.named_parameters()}
        self._axes = {name: axis for name, p in before.named_parameters() for axis, sizes in
                      enumerate(zip(p.shape, shapes.get(name, ()))) if sizes[0] != sizes[1]}
        # The layer that adds the heads or channels up. Conv1D is a transposed Linear.
        self._readers = [name for name, each in before.named_modules() if self._axes.get(
            f"{name}.weight") == {"Linear": 1, "Conv1D": 0}.get(type(each).__name__, -1)]
        if ([rebuild.number_in(self._stack, name) for name in self._readers] != list(range(count))
                or any(rebuild.number_in(self._stack, name) is None for name in self._axes)):
            raise rebuild.refusal(inner, self.key, f"its config has no size for the {self.unit} "
                                  "of each layer alone")

    def _best(self, scores: torch.Tensor, count: int) -> list[int]:
        return sorted(scores.argsort(descending=True, stable=True)[:count].tolist())

    def _places(self, units: Sequence[int]) -> list[int]:
        return [unit * self._unit_size + i for unit in units for i in range(self._unit_size)]

    def _indices(self, size: int, units: Sequence[int]) -> list[int]:
        """Along an axis of this size. A fused matrix has several blocks."""
        block = self._units * self._unit_size
        return [start + place for start in range(0, size - block + 1, block)
                for place in self._places(units)]

    def cut(self, model: torch.nn.Module, choice: Choice) -> torch.nn.Module:
        inner = pretrained.find(model)

        def part(name: str, tensor: torch.Tensor) -> torch.Tensor:
            if name not in self._axes:
                return tensor
            axis, units = self._axes[name], choice[rebuild.number_in(self._stack, name) or 0]
            indices = self._indices(tensor.shape[axis], units)
            return tensor.detach().index_select(axis, torch.tensor(indices, dtype=torch.long,
                                                                   device=tensor.device))

        new = rebuild.empty(inner, self.key, self._changes)
        return rebuild.around(model, rebuild.fill(new, inner, self.key, cut=part))

    def _hook(self, model: torch.nn.Module, hook: Any) -> list[Any]:
        """hook(number of the layer, its reader, the reader's arguments)"""
        inner = pretrained.find(model)
        return [inner.get_submodule(name).register_forward_pre_hook(functools.partial(hook, number))
                for number, name in enumerate(self._readers)]

    def switch_off(self, model: torch.nn.Module, choice: Choice) -> list[Any]:
        def mask(number: int, _: Any, args: Any) -> Any:
            stays = args[0].new_zeros(args[0].shape[-1])
            stays[self._places(choice[number])] = 1
            return (args[0] * stays, *args[1:])

        return self._hook(model, mask)

    def choose(self, model: torch.nn.Module, task: Task, _: Loss) -> Choice:
        """Those that add the most to the layer's output: their values times their weights."""
        scores = torch.zeros(len(self._readers), self._units, dtype=torch.float64)

        def add(number: int, reader: Any, args: Any) -> None:
            axis = self._axes[f"{self._readers[number]}.weight"]
            squares = (args[0].flatten(0, -2).float().square().sum(0)
                       * reader.weight.square().sum(1 - axis))
            scores[number] += squares.view(self._units, -1).sum(1).cpu()

        hooks = self._hook(model, add)
        try:
            for batch in task.samples:
                task.answer(model, batch)
        finally:
            for hook in hooks:
                hook.remove()
        return [self._best(row, len(self.placeholder[0])) for row in scores]

    def describe(self, choice: Choice) -> str:
        return f"{len(choice[0])} of {self._units} {self.unit} left in each layer"


class Channels(Width):
    key, unit = "channels", "channels of the MLP"

    def __init__(self, inner: Any, share: float) -> None:
        name = next((key for key in MLP_KEYS if hasattr(inner.config, key)), None)
        size = name and getattr(inner.config, name)
        if name == "n_inner" and size is None:
            size = 4 * inner.config.hidden_size
        if name is None or not isinstance(size, int):
            raise rebuild.refusal(inner, self.key, "its config has no size of an MLP")
        # Quantized formats store blocks of 32 or 256 weights.
        step = next(block for block in (256, 32, 8, 1) if 16 * block <= size or block == 1)
        kept = round(size * (1 - share) / step) * step
        if not 0 < kept < size:
            raise ExportError(f"export.shrink.channels is {share}, which leaves {kept} of the "
                              f"{size} channels of an MLP. Choose another share")
        super().__init__(inner, {name: kept}, size, kept, 1)


class Heads(Width):
    """Where heads share keys and values, each group loses as many, or whole groups go."""

    key = unit = "heads"

    def __init__(self, inner: Any, share: float) -> None:
        config = inner.config
        heads = getattr(config, "num_attention_heads", None)
        if not isinstance(heads, int) or not hasattr(config, "num_key_value_heads"):
            raise rebuild.refusal(inner, self.key, "its config ties the heads to its whole width")
        self._groups = config.num_key_value_heads or heads
        self._members = heads // self._groups
        kept = heads - round(heads * share)
        possible = [n for n in range(1, heads) if n % self._groups == 0 or n % self._members == 0]
        if kept not in possible:
            shares = ", ".join(f"{1 - n / heads:.2f}" for n in reversed(possible)) or "none"
            raise ExportError(f"export.shrink.heads is {share}, which leaves {kept} of {heads} "
                              f"heads in {self._groups} groups. The possible shares are {shares}")
        self._keeps_groups = kept % self._groups == 0
        size = getattr(config, "head_dim", None) or config.hidden_size // heads
        groups = self._groups if self._keeps_groups else kept // self._members
        super().__init__(inner, {"head_dim": size, "num_key_value_heads": groups,
                                 "num_attention_heads": kept}, heads, kept, size)

    def _best(self, scores: torch.Tensor, count: int) -> list[int]:
        rows, members = scores.view(self._groups, self._members), self._members
        if self._keeps_groups:
            return [group * members + head for group, row in enumerate(rows)
                    for head in Width._best(self, row, count // self._groups)]
        return [group * members + head for group in super()._best(rows.sum(1), count // members)
                for head in range(members)]

    def _indices(self, size: int, units: Sequence[int]) -> list[int]:
        queries, keys = self._units * self._unit_size, self._groups * self._unit_size
        of_keys = self._places(sorted({head // self._members for head in units}))
        if size == queries + 2 * keys:
            return self._places(units) + [start + place for start in (queries, queries + keys)
                                          for place in of_keys]
        return of_keys if size == keys else super()._indices(size, units)
