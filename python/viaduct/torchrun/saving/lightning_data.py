"""Keeps Lightning's place in an epoch through a save on request, and through other world sizes."""
from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from fractions import Fraction
from typing import Any


def scaled(progress: dict[str, Any], factor: Fraction) -> dict[str, Any]:
    """Returns Lightning's counts of batches for another accumulation.

    Their differences stay, because they tell Lightning where in a batch it has saved.
    """
    def scale(counts: dict[str, int]) -> dict[str, int]:
        more = math.ceil(counts["ready"] * factor) - counts["ready"]
        return {name: count + more for name, count in counts.items()}
    return {**progress, "total": scale(progress["total"]), "current": scale(progress["current"])}


def batch_size(loader: Any) -> int:
    return int(getattr(loader, "batch_size", None)
               or getattr(getattr(loader, "batch_sampler", None), "batch_size", None) or 1)


def has_state(loader: Any) -> bool:
    return hasattr(loader, "load_state_dict")


def can_skip(loader: Any) -> bool:
    """Returns whether the order depends only on the epoch. Another sampler may resume by itself."""
    from torch.utils import data
    batches = getattr(loader, "batch_sampler", None)
    return isinstance(loader, data.DataLoader) and not has_state(loader) and (
        type(batches) is data.BatchSampler
        and type(batches.sampler) in (data.DistributedSampler, data.SequentialSampler))


class _Rest:
    """A batch sampler that leaves out its first batches once, without reading their samples."""

    def __init__(self, batches: Any, count: int) -> None:
        self._batches, self._count = batches, count

    def __len__(self) -> int:
        return len(self._batches)

    def __iter__(self) -> Iterator[Any]:
        count, self._count = self._count, 0
        yield from itertools.islice(self._batches, count, None)


def skip(fetcher: Any, loader: Any, count: int) -> None:
    """Begins the epoch again, with its own order and without its first batches."""
    batches = loader.batch_sampler
    vars(loader).update(batch_sampler=_Rest(batches, count), _iterator=None)
    try:
        iter(fetcher)
    finally:
        vars(loader).update(batch_sampler=batches)
