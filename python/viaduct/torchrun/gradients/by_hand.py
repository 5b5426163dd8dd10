"""Finds a program that sums its gradients and updates its weights without PyTorch's classes."""
from __future__ import annotations

import gc
from collections.abc import Sequence
from typing import Any, Callable

import torch

from ... import patches
from ...common.tensors.local_shards import is_distributed

WATCHED_PASSES = 1024
HOOKED = torch.optim.Optimizer, torch.nn.parallel.DistributedDataParallel


def _leaves(outputs: object) -> list[torch.Tensor]:
    """Returns the tensors that a backward pass gives a gradient."""
    nodes = [getattr(each, "grad_fn", None)
             for each in (outputs if isinstance(outputs, Sequence) else [outputs])]
    seen = set()
    while nodes:
        if (node := nodes.pop()) is not None and node not in seen:
            seen.add(node)
            nodes += [following for following, _ in node.next_functions]
    return [node.variable for node in seen if node.name().endswith("AccumulateGrad")]


class ByHand:
    """Calls `found` once as many bytes as the gradients have were summed between two passes."""

    def __init__(self, summed_bytes: Callable[[], int], found: Callable[[], None]) -> None:
        self._summed_bytes, self._found = summed_bytes, found
        self._passes_left = WATCHED_PASSES
        self._enough_bytes: int | None = None
        look = torch.compiler.disable(self._look)

        def backward(original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
            if self._passes_left:
                look(arguments[0] if arguments else keywords.get("tensors"))
            original(*arguments, **keywords)

        patches.wrap("torch.autograd:backward", backward)

    def close(self) -> None:
        self._passes_left = 0

    def _look(self, outputs: object) -> None:
        if torch._C._current_graph_task_id() >= 0:      # inside another pass
            return
        self._passes_left -= 1
        leaves = _leaves(outputs)
        if not leaves or any(map(is_distributed, leaves)):
            self.close()
        elif self._enough_bytes is not None and self._summed_bytes() >= self._enough_bytes:
            self.close()
            if not any(issubclass(type(each), HOOKED) for each in gc.get_objects()):
                self._found()
        # They may cross with 16 bits.
        self._enough_bytes = self._summed_bytes() + 2 * sum(each.numel() for each in leaves)
