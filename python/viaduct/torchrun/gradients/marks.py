"""Tells the groups which all_reduce carries gradients or weights: only one that is announced."""
from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Callable, Optional

import torch

from ..group.observers import Observer, Treatment

Choice = Callable[[Sequence[int], torch.Tensor], Optional[Treatment]]
INSIDE = Treatment(inside=True)

_thread = threading.local()


@contextmanager
def announced(choose: Choice) -> Iterator[None]:
    """Lets `choose` decide on each all_reduce that this thread makes in the block."""
    before, _thread.choose = getattr(_thread, "choose", None), choose
    try:
        yield
    finally:
        _thread.choose = before


@contextmanager
def treated(treatment: Treatment) -> Iterator[None]:
    """Gives each all_reduce in the block this treatment, for calls of this package itself."""
    with announced(lambda ranks, tensor: treatment):
        yield


class Marks(Observer):
    def treat(self, ranks: Sequence[int], tensor: torch.Tensor) -> Treatment | None:
        choose: Choice | None = getattr(_thread, "choose", None)
        return choose(ranks, tensor) if choose else None
