"""Copies a seal's tensors from their GPU into a slot. Not run on a GPU."""
from __future__ import annotations

from collections.abc import Iterable

import torch

from ...common.tensors import devices

PIECE_BYTES = 32 << 20      # of GPU memory, in which a tensor is made contiguous


def copy_out(device: torch.device, pairs: Iterable[tuple[torch.Tensor, torch.Tensor]],
             is_pinned: bool) -> None:
    """pairs: a contiguous place on the host, and its tensor. Returns when all have arrived."""
    with torch.no_grad(), devices.beside(device, "seals") as stream:
        try:
            for place, tensor in pairs:
                _copy(place, tensor, is_pinned)
        finally:
            stream.synchronize()


def _copy(place: torch.Tensor, tensor: torch.Tensor, is_pinned: bool) -> None:
    if tensor.is_contiguous() and not (tensor.is_conj() or tensor.is_neg()):
        place.copy_(tensor, non_blocking=is_pinned)
    elif tensor.nbytes <= PIECE_BYTES:
        # It is made and freed on this stream, so the next piece can take its memory.
        _copy(place, tensor.resolve_conj().resolve_neg().contiguous(), is_pinned)
    elif len(tensor) == 1:
        _copy(place[0], tensor[0], is_pinned)
    else:
        rows = max(1, PIECE_BYTES * len(tensor) // tensor.nbytes)
        for at in range(0, len(tensor), rows):
            _copy(place[at:at + rows], tensor[at:at + rows], is_pinned)
