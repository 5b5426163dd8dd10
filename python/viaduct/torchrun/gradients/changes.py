"""Encodes and adds up the changes of an open round, on the device that has the weights.

A GPU gives the bytes and the bits of a CPU. Not run on a GPU.
"""
from __future__ import annotations

from collections.abc import Iterator

import torch

from .codec import Rounding
from .peers import Codes
from .replicas import reals

PIECE_ELEMS = 1 << 23       # bounds the codec's memory, which may be needed in a backward pass


def _pieces(name: str, tensor: torch.Tensor) -> Iterator[tuple[str, torch.Tensor]]:
    row = reals(tensor).flatten()
    for first in range(0, len(row), PIECE_ELEMS):
        yield f"{name}/{first}", row[first:first + PIECE_ELEMS]


def _whole(piece: torch.Tensor) -> range:
    return range(0, len(piece), len(piece))


def encode(name: str, change: torch.Tensor, codec: Rounding | None) -> Codes:
    """Returns the codes of one parameter's change, on the host."""
    def code(piece: torch.Tensor) -> torch.Tensor:
        if not codec:
            return piece.cpu().view(torch.uint8)
        if piece.is_cpu:
            return codec.encode(piece, 0)
        return codec.encode_pieces(piece, _whole(piece))[0]
    return {key: code(piece) for key, piece in _pieces(name, change)}


def add(name: str, total: torch.Tensor, codes: Codes, codec: Rounding | None, times: int) -> None:
    """Adds a site's change of that parameter, if it has one, to the contiguous `total`."""
    for key, piece in _pieces(name, total):
        if (code := codes.get(key)) is None:
            continue
        if not codec:
            values = code.clone().view(piece.dtype).to(piece.device)
        elif piece.is_cpu:
            values = codec.decode(code, piece)
        else:
            values = codec.decode_pieces([code], piece, _whole(piece))
        piece.add_(values, alpha=times)
