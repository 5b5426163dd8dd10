"""Collects the signs that a merge spoils a model's weights, and reports each kind once.

loop/ and world/ each extend BaseWatch, because they see the optimizer's steps in different ways.
"""
from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

import torch

from ..tensors.local_shards import local
from .constraints import Constraints
from .undoing import Undoing

REPEATS = 3     # a weight is named after so many changes outside its optimizer
Measured = list[tuple[list[str], torch.Tensor]]


def norms(tensors: Mapping[str, torch.Tensor], order: float = 2) -> Measured:
    """Measures this rank's part of each tensor, with a few kernels for each device and type."""
    alike: dict[object, dict[str, torch.Tensor]] = {}
    for name, each in tensors.items():
        part = local(each)
        if part.numel() and part.is_floating_point():
            alike.setdefault((part.device, part.dtype), {})[name] = part
    found = []
    for some in alike.values():
        parts = list(some.values())
        dtype = {} if parts[0].element_size() > 2 else {"dtype": torch.float32}
        if order == torch.inf and parts[0].is_cpu:      # where that norm has no vector kernel
            ends = torch.stack([end for each in parts for end in torch.aminmax(each)])
            sizes = ends.view(-1, 2).abs().amax(1).to(dtype.get("dtype", ends.dtype))
        else:
            sizes = torch.stack(torch._foreach_norm(parts, order, **dtype))
        found.append((list(some), sizes))
    return found


def not_finite(site: str, step: int, name: str) -> str:
    """Words the error about a weight that must not leave its site."""
    return (f"after step {step}, '{name}' is NaN or infinite at site {site}. No other site has got "
            "that change. Check the site's data and GPUs, or lower the learning rate.")


class BaseWatch:
    """Holds the findings about one model. `tell` gets the kind and the text of a notice."""

    def __init__(self, tell: Callable[[str, str], object]) -> None:
        self.undoing, self.constraints = Undoing(), Constraints()
        self._outside: Counter[str] = Counter()     # by weight: changes outside its optimizer
        self._told: set[str] = set()
        self._send = tell

    def _keeps_changing(self, name: str) -> bool:
        """Tells whether a weight has changed outside its optimizer often enough for a notice."""
        return self._outside[name] >= REPEATS

    def _tell(self, kind: str, text: str) -> None:
        if kind not in self._told:
            self._told.add(kind)
            self._send(kind, text)
