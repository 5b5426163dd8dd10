"""Averages and copies tensors that all ranks of a site hold on their GPUs.

NCCL's order of additions depends on an element's place in its message. So the messages depend only
on the tensors: a large one goes by itself, and small ones share buckets in the order given.
"""
from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from . import nccl
from .batching import runs

LARGE_ELEMENTS, BUCKET_ELEMENTS, MESSAGE_ELEMENTS = 1 << 19, 1 << 24, 1 << 26


def copy_all(pairs: Iterable[tuple[Tensor, Tensor]]) -> None:
    """Makes the copy for each pair (target, source), in lists of like tensors.

    PyTorch joins copies into one kernel only if all of a list are alike.
    """
    kinds: dict[object, tuple[list[Tensor], list[Tensor]]] = {}
    for target, source in pairs:
        if target.device == source.device and target.is_contiguous() and source.is_contiguous():
            targets, sources = kinds.setdefault((target.device, target.dtype, source.dtype),
                                                ([], []))
            targets.append(target)
            sources.append(source)
        else:
            target.copy_(source)
    for targets, sources in kinds.values():
        torch._foreach_copy_(targets, sources)


def scale_all(tensors: Sequence[Tensor], scale: float) -> None:
    if tensors and scale != 1:
        torch._foreach_mul_(list(tensors), scale)


def is_large(tensor: Tensor) -> bool:
    return tensor.numel() >= LARGE_ELEMENTS


def _pieces(tensor: Tensor, most: int) -> Sequence[Tensor]:
    """Splits a tensor into pieces of whole rows, so that they depend on the shape alone."""
    elements = tensor.numel()
    return tensor.split(max(len(tensor) * most // elements, 1)) if elements > most else [tensor]


class Message(NamedTuple):
    piece: Tensor
    is_direct: bool     # NCCL takes it without a copy


class Means:
    """Averages tensors in place, and adds them up in `dtype`.

    One stream uses it, and calls wait() in the end.
    """

    def __init__(self, device: torch.device, dtype: torch.dtype) -> None:
        self._device, self._dtype = device, dtype
        self._room: Tensor | None = None
        self._open: list[Any] = []

    def _bucket(self, elements: int) -> Tensor:
        """Returns a buffer of so many elements.

        It is used again, since the allocator of an older PyTorch holds back what NCCL has touched.
        """
        if self._room is None or self._room.numel() < elements:
            self._room = None
            self._room = torch.empty(elements, dtype=self._dtype, device=self._device)
        return self._room[:elements]

    def messages(self, tensor: Tensor, narrow: bool) -> list[Message]:
        """Divides a large tensor into messages, in the same way on all ranks.

        narrow: its parameter has fewer bits than `dtype`.
        """
        fits = (tensor.dtype, tensor.device) == (self._dtype, self._device)
        return [Message(piece, fits and piece.is_contiguous())
                for piece in _pieces(tensor, BUCKET_ELEMENTS if narrow else MESSAGE_ELEMENTS)]

    def of_large(self, messages: Iterable[Message]) -> None:
        for piece, is_direct in messages:
            if is_direct:
                self._open.append(nccl.begin_mean(piece))
            else:
                self.of_small([piece], 1)

    def of_small(self, tensors: Sequence[Tensor], scale: float) -> None:
        sizes = [tensor.numel() for tensor in tensors]
        for run in runs(sizes, BUCKET_ELEMENTS):
            some = tensors[run.start:run.stop]
            bucket = self._bucket(sum(sizes[at] for at in run))
            slots = _slots(bucket, some)
            copy_all(zip(slots, some))
            nccl.begin_mean(bucket).wait()
            scale_all([bucket], scale)
            copy_all(zip(some, slots))

    def wait(self) -> None:
        for work in self._open:
            work.wait()
        self._open = []


def _slots(bucket: Tensor, tensors: Sequence[Tensor]) -> list[Tensor]:
    return [slot if tensor.dim() == 1 else slot.view(tensor.shape) for slot, tensor in
            zip(bucket.split([tensor.numel() for tensor in tensors]), tensors)]


def from_first(tensors: Sequence[Tensor], device: torch.device, rank: int) -> None:
    """Gives all ranks the bits of rank 0's tensors."""
    for dtype in dict.fromkeys(tensor.dtype for tensor in tensors):
        same = [piece for tensor in tensors if tensor.dtype == dtype and tensor.numel()
                for piece in _pieces(tensor, BUCKET_ELEMENTS)]
        for run in runs([tensor.numel() for tensor in same], BUCKET_ELEMENTS):
            some = same[run.start:run.stop]
            bucket = torch.empty(sum(map(Tensor.numel, some)), dtype=dtype, device=device)
            slots = _slots(bucket, some)
            copy_all(() if rank else zip(slots, some))
            nccl.broadcast(bucket.view(torch.uint8))
            copy_all(zip(some, slots) if rank else ())
