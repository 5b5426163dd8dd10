"""Finds a second copy of the weights, with which the next step would undo a merge."""
from __future__ import annotations

from collections.abc import Iterator, Mapping

import torch

from ...common.tensors.local_shards import local
from .codec import widened

DEPTH = 5
SAMPLE_ELEMENTS = 4096
NEAR = 0.01     # of the step's length
UNDONE = 0.1    # of the merge's length
UNDONE_ELEMENTS_MIN = 16    # a clamp may put fewer back


def _tensors(value: object, path: str, depth: int) -> Iterator[tuple[str, torch.Tensor]]:
    if isinstance(value, torch.Tensor):
        yield path, value
    elif depth and isinstance(value, Mapping):
        for key, inner in value.items():
            if not isinstance(key, str):
                yield from _tensors(inner, path, depth - 1)
            elif (path, key) != ("param_groups", "params"):
                yield from _tensors(inner, f"{path}.{key}".lstrip("."), depth - 1)
    elif depth and isinstance(value, (list, tuple)):
        for inner in value:
            yield from _tensors(inner, path, depth - 1)


def sample(tensor: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    first = tensor.detach().flatten()[:min(like.numel(), SAMPLE_ELEMENTS)]
    return first.to(like).to(widened(like.dtype))


def is_undone(before: torch.Tensor, merged: torch.Tensor, now: torch.Tensor) -> bool:
    """Returns whether a parameter is back where it was before a merge. before: a sample."""
    moved = (sample(merged, merged) - before).norm()
    back = (sample(now, now).to(before) - before).norm()
    return before.numel() >= UNDONE_ELEMENTS_MIN and bool(back < UNDONE * moved)


def find(optimizer: torch.optim.Optimizer, before: torch.Tensor, after: torch.Tensor) -> str:
    """Returns the path of the optimizer's tensor that has followed a parameter's step, or nothing.

    A flat copy of all parameters begins with the first.
    """
    now = sample(after, after)
    length = float((now - sample(before, after)).norm())
    if after.numel() < 2 or not length > 0:
        return ""
    for path, found in _tensors(vars(optimizer), "", DEPTH):
        tensor = local(found)
        if (type(tensor) is torch.Tensor and tensor.layout == torch.strided
                and tensor.is_floating_point() and tensor.numel() >= after.numel()
                and not isinstance(found, torch.nn.Parameter)
                and tensor.data_ptr() != after.data_ptr()
                and (sample(tensor, after) - now).norm() < NEAR * length):
            return path
    return ""
