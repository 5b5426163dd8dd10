"""Describes a tensor by a few numbers, which show how far it is from another one."""
from __future__ import annotations

import functools

import torch

BINS = 31
PIECE = 1 << 20         # elements


@functools.cache
def _signs() -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randint(2, (PIECE,), generator=generator, dtype=torch.int8, device="cpu") * 2 - 1


def sketch(tensor: torch.Tensor) -> list[float]:
    """The norm, and a count sketch: the distance of two sketches estimates that of the tensors."""
    dense = tensor.to_dense()
    flat = (torch.view_as_real(dense) if dense.is_complex() else dense).reshape(-1)
    bins, squares = torch.zeros(BINS, dtype=torch.float64, device="cpu"), 0.0
    for piece in flat.split(PIECE):
        signed = piece.cpu().double() * _signs()[:len(piece)]
        squares += float(signed.square().sum())
        padded = torch.nn.functional.pad(signed, (0, -len(signed) % BINS))
        bins = bins.roll(1) + padded.view(len(padded) // BINS, BINS).sum(0)
    return [squares ** 0.5, *bins.tolist()]
