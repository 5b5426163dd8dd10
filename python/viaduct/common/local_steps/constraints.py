"""Finds a constraint that an optimizer applies in its step, and that the merges do not keep.

A clamp, a norm or a mask gives some measure of a weight the same value at the end of each round,
although the merges move it. PyTorch's own optimizers have none, so they cost nothing here.
"""
from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch

from ..tensors.likeness import is_real, on_host
from ..tensors.local_shards import local

MERGES = 4              # in a row that it has measured, which must agree
FIRST_MERGES = 8        # it measures these, and then two in each doubling
WEIGHTS = 32
SAME, MOVED = 1e-6, 1e-4


def _measures(weight: torch.Tensor) -> torch.Tensor:
    """A merge breaks the constraint if it raises one."""
    part = local(weight).detach()
    rows = part.reshape(len(part) if part.dim() > 1 else 1, -1)
    across, down = (torch.linalg.vector_norm(rows, dim=dim) for dim in (1, 0))
    whole = torch.linalg.vector_norm(across)
    return torch.stack([rows.max(), -rows.min(), across.max(), -across.min(), down.max(),
                        -down.min(), whole, -whole, rows.count_nonzero().to(rows.dtype)])


class Constraints:
    """Only verdict() waits for a GPU."""

    def __init__(self) -> None:
        self._names: set[str] = set()
        self._merges = 0
        self._weights: Mapping[str, torch.Tensor] = {}
        self._new: list[torch.Tensor] = []      # before a merge, then after it
        self._seen: dict[str, list[torch.Tensor]] = {}

    def stepped(self, optimizer: torch.optim.Optimizer, names: Iterable[str]) -> None:
        if not type(optimizer).__module__.startswith("torch.optim.") or getattr(
                optimizer, "_optimizer_step_post_hooks", None):
            self._names.update(names)

    def before_merge(self, weights: Mapping[str, torch.Tensor]) -> None:
        count = self._merges = self._merges + 1
        is_due = count <= FIRST_MERGES or count // (count & -count) <= 3
        # In 16 bits, a measure keeps its value by rounding.
        names = [name for name, each in weights.items() if name in self._names
                 and each.element_size() >= 4 and is_real(each)] if is_due else []
        self._weights = {name: weights[name] for name in names[::-(len(names) // WEIGHTS | 1)]}
        self._new = [_measures(each) for each in self._weights.values()]

    def after_merge(self) -> None:
        self._new += [_measures(each) for each in self._weights.values()]

    def verdict(self) -> str:
        """The text of a notice, or nothing."""
        found, self._new = on_host(self._new), []
        for name, *pair in zip(self._weights, found, found[len(self._weights):]):
            seen = self._seen[name] = [*self._seen.get(name, ()), torch.stack(pair)][-MERGES:]
            before, after = torch.stack(seen).unbind(1)
            stays = ((before - before[0]).abs() <= SAME * before.abs()).all(0)
            broken = (after - before > MOVED * before.abs())[:-1].sum(0)
            if len(seen) == MERGES and (stays & (broken > 1)).any():
                return (f"the optimizer keeps '{name}' within a clamp, a mask or a norm, but a "
                        "merge of local steps does not. Apply it again before each evaluation, and "
                        "to the final weights")
        return ""
