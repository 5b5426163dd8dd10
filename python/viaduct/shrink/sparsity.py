"""export.prune: the smallest weights become zero, and stay so.

The zeros are the mask. So it needs no state, and follows the weights through restarts and copies.
"""
from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import cast

import torch

from ..compress.needs import ExportError
from .channels import has_matrix, last_layers
from .task import Task

STAGES = 10     # in the first half of the recovery


def share_at(step: int, steps: int, stages: int) -> float:
    """How much of the final sparsity a step has. It rises fastest at first."""
    stage = min(stages, 1 + step * stages // max(steps // 2, 1))
    return 1 - (1 - stage / stages) ** 3


class Sparsity:
    """Of each convolution and dense layer that trains, except the head and embeddings."""

    def __init__(self, student: torch.nn.Module, task: Task, sparsity: float) -> None:
        self._sparsity, self._weights = sparsity, []
        if not sparsity:
            return
        heads = [cast(torch.Tensor, each.weight) for each in last_layers(student, task)]
        matrices = [cast(torch.Tensor, each.weight) for each in student.modules()
                    if has_matrix(each)]
        # Behind a residual connection many layers are last. Then only the very last is the head.
        if len(heads) > len(task.answer(student)):
            heads = matrices[-1:]
        spared = {*map(id, heads), *(id(each.weight) for each in student.modules()
                                     if isinstance(each, torch.nn.Embedding))}
        # A matrix that begins as zeros would stay so.
        self._weights = list({id(w): w for w in matrices if id(w) not in spared
                              and w.is_leaf and w.requires_grad and w.any()}.values())
        if not self._weights:
            raise ExportError("export.prune finds no convolution or dense layer to prune: the "
                              "head, embeddings and frozen layers stay. Remove that key")

    @torch.no_grad()
    def prune(self, step: int, steps: int, gradually: bool) -> None:
        """Before a step. With local steps the sites' weights are equal only before the first."""
        stages = STAGES if gradually else 1
        share = share_at(step, steps, stages) if step < steps - 1 or not gradually else 1.0
        if step and share == share_at(step - 1, steps, stages):
            return
        for weight in self._weights:
            order = weight.abs().flatten().argsort(stable=True)
            gone = torch.zeros_like(order, dtype=torch.bool)
            gone[order[:round(share * self._sparsity * len(order))]] = True
            weight.masked_fill_(gone.view(weight.shape), 0)

    @contextlib.contextmanager
    def held(self) -> Iterator[None]:
        """Around the optimizer's step."""
        zeros = [weight == 0 for weight in self._weights]
        yield
        with torch.no_grad():
            for weight, zero in zip(self._weights, zeros):
                weight.masked_fill_(zero, 0)

    def measured(self) -> float:
        total = sum(weight.numel() for weight in self._weights)
        return sum(int((weight == 0).sum()) for weight in self._weights) / max(total, 1)
