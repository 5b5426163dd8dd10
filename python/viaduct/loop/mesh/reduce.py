"""Carries out a route: sums towards the owners, copies towards the holders.

One rank computes each element, adding in the order of the ranks, and the others copy its bits.
"""
from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch

from .layout import Piece, Round, Route
from .transports import Collective, Shared

Find = Callable[[Piece], Any]       # a view of a piece's elements; None where a rank has no value
Scale = Callable[[Piece], float]
WIDE = (torch.float32, torch.float64)


def _write(target: torch.Tensor, source: torch.Tensor | None, factor: float) -> None:
    """Writes source * factor into `target`, or zeros if there is no source.

    One of the two has at least fp32, and the product is computed in that.
    """
    if source is None:
        target.zero_()
    elif factor == 1:
        target.copy_(source)
    elif source.device != target.device:
        gpu = target.device if source.is_cpu else source.device
        target.copy_(source.to(gpu).to(torch.promote_types(source.dtype, torch.float32)) * factor)
    elif source.dtype in WIDE:
        torch.mul(source, factor, out=target)
    else:
        target.copy_(source).mul_(factor)


def _within(message: torch.Tensor, offset: int, piece: Piece) -> torch.Tensor:
    return message[offset:offset + math.prod(piece.box.count)].view(piece.box.count)


def _send(now: Round, held: list[torch.Tensor], source: Find) -> None:
    for piece, offset in now.held:
        _write(_within(held[piece.owner], offset, piece), source(piece), 1)


def _take(now: Round, held: list[torch.Tensor], target: Find) -> None:
    for piece, offset in now.held:
        target(piece).copy_(_within(held[piece.owner], offset, piece))


def _add(piece: Piece, others: list[torch.Tensor], mine: torch.Tensor | None) -> torch.Tensor:
    """Returns the sum over the holders, in others[0]. The first two addends commute."""
    total, rest = others[0], others[1:]
    if mine is not None:
        rest.insert(max(piece.holders.index(piece.owner) - 1, 0), mine.to(total.device))
    for addend in rest:
        total.add_(addend)
    return total


def to_owners(route: Route, wire: Collective | Shared, source: Find, target: Find,
              scale: Scale) -> None:
    """Writes the holders' mean of `source`, times the scale, into the owner's `target`."""
    for piece in route.alone:
        _write(target(piece), source(piece), scale(piece))
    for now in route.rounds:
        held, owned = wire.begin(now, torch.float32)
        _send(now, held, source)
        wire.to_owners()
        for piece, offsets in now.owned:
            others = [_within(owned[rank], at, piece) for rank, at in offsets.items()]
            mine = source(piece) if len(others) < len(piece.holders) else None
            _write(target(piece), _add(piece, others, mine), scale(piece) / len(piece.holders))
        wire.release()


def to_holders(route: Route, wire: Collective | Shared, dtype: torch.dtype, source: Find,
               target: Find, scale: Scale) -> None:
    """Writes the owner's `source`, times the scale, into each holder's `target`."""
    for piece in route.alone:
        _write(target(piece), source(piece), scale(piece))
    for now in route.rounds:
        held, owned = wire.begin(now, dtype)
        for piece, offsets in now.owned:
            first, *others = (_within(owned[rank], at, piece) for rank, at in offsets.items())
            _write(first, source(piece), scale(piece))
            for other in others + ([target(piece)] if piece.owner in piece.holders else []):
                other.copy_(first)
        wire.to_holders()
        _take(now, held, target)
        wire.release()


def among_holders(route: Route, wire: Collective | Shared, dtype: torch.dtype, value: Find,
                  scale: Scale) -> None:
    """Gives each holder the holders' mean, times the scale, in place. Each owner is a holder."""
    for piece in route.alone:
        if scale(piece) != 1:
            value(piece).mul_(scale(piece))
    for now in route.rounds:
        held, owned = wire.begin(now, dtype)
        _send(now, held, value)
        wire.to_owners()
        for piece, offsets in now.owned:
            others = [_within(owned[rank], at, piece) for rank, at in offsets.items()]
            mine = value(piece)
            total = _add(piece, others, mine).mul_(scale(piece) / len(piece.holders))
            for other in (*others[1:], mine):
                other.copy_(total)
        wire.to_holders()
        _take(now, held, value)
