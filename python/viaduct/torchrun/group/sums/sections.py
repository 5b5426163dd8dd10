"""Bounds the memory of calls, which may have all gradients of a model. NCCL would copy nothing.

A large call is divided into sections, because Megatron passes all gradients in one call. Neither a
GPU nor its host has room for a copy per rank. A caller also waits while the open calls hold too
many copies. A `reduce_scatter` must keep its input, and a backward pass can outrun the link.
"""
from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Callable, NamedTuple

import torch

from ....common import locks

SECTION_BYTES = 240 << 20       # below PINNED_BYTES_MAX, also with aligned edges
COPIED_BYTES_MAX = 768 << 20    # on a GPU, by the open calls of one group
ALIGN_ELEMS = 128               # NCCL is slower at odd addresses


def _views(tensor: torch.Tensor, begin: int, end: int) -> list[torch.Tensor]:
    """Returns views of those elements, in their order and whatever the strides."""
    if tensor.is_contiguous():
        return [tensor.view(-1)[begin:end]]
    width, views = tensor.numel() // len(tensor), []
    while begin < end:
        (row, at), rows = divmod(begin, width), (end - begin) // width
        more = ([tensor[row:row + rows]] if rows and not at else
                _views(tensor[row], at, min(at + end - begin, width)))
        views += more
        begin += sum(each.numel() for each in more)
    return views or [tensor[:0]]


class Section(NamedTuple):
    """The same share of each tensor of a call. Only a few sections are open at once."""

    number: int
    total: int

    def _edge(self, number: int, elements: int) -> int:
        if number == self.total:
            return elements
        return elements * number // self.total // ALIGN_ELEMS * ALIGN_ELEMS

    def of(self, tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
        """Returns this section's share of the tensors, as at least one view of each."""
        if self.total == 1:
            return list(tensors)
        return [view for each in tensors for view in _views(
            each, self._edge(self.number, each.numel()), self._edge(self.number + 1, each.numel()))]

    def first(self, tensor: torch.Tensor) -> int:
        return self._edge(self.number, tensor.numel())

    def elements(self, tensor: torch.Tensor) -> int:
        return self._edge(self.number + 1, tensor.numel()) - self._edge(self.number, tensor.numel())


WHOLE = Section(0, 1)


def divide(size_bytes: int) -> Sequence[Section]:
    """Returns the sections of a call. All members must give the same size."""
    total = max(-(-size_bytes // SECTION_BYTES), 1)
    return [Section(number, total) for number in range(total)]


class Copies:
    """Counts the bytes that open calls have copied on a GPU. A program may outrun the link."""

    def __init__(self) -> None:
        self._changed = locks.condition()
        self._held: dict[object, int] = {}

    def await_room(self, size_bytes: int) -> None:
        with self._changed:
            self._changed.wait_for(lambda: not any(self._held.values()) or
                                   sum(self._held.values()) + size_bytes <= COPIED_BYTES_MAX)

    def hold(self, size_bytes: int) -> Callable[[], None]:
        """Counts so many bytes as held, and returns their release, which may be called twice."""
        key = object()

        def release() -> None:
            with self._changed:
                self._held.pop(key, None)
                self._changed.notify_all()
        with self._changed:
            self._held[key] = size_bytes
        return release
