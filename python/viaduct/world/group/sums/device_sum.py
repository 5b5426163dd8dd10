"""Makes a sum with a codec whose values stay on the GPUs. Not run on a GPU.

Messages and bits are those of Between.all_reduce, so another site may have CPUs.
"""
from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch

from ....common import locks
from ..observers import Codec
from ..running.calls import Turn
from ..transport.between import PIECE_ELEMS, Between, Stretch, fold
from ..transport.inside import Combine
from ..transport.parcels import EVERYONE, Parcels

STRETCH_ELEMS = 32 * PIECE_ELEMS    # bounds the memory of a call; as large as a bucket of DDP
_coding = locks.lock()      # so the open calls need that memory only once
Codes = Sequence[torch.Tensor]      # of one site, by piece


def _send(between: Between, row: torch.Tensor, firsts: range, codec: Codec) -> Codes:
    with _coding:
        codes = codec.encode_pieces(row, firsts)
    for first, code in zip(firsts, codes):
        between.send_addend(row, first, code)
    return codes


def _receive(between: Between, firsts: range, own: Codes) -> list[Codes]:
    return list(zip(*map(between.addends, firsts, own)))


def _add(by_site: Iterable[Codes], row: torch.Tensor, firsts: range, combine: Combine,
         codec: Codec) -> None:
    with _coding:
        row[firsts.start:firsts.stop].copy_(fold(
            (codec.decode_pieces(codes, row, firsts) for codes in by_site), combine))


def stretches(between: Between, row: torch.Tensor, combine: Combine, codec: Codec) -> list[Stretch]:
    """Returns the stretches that add up a slice over the sites, in place."""
    def stretch(begin: int) -> Stretch:
        firsts = range(begin, min(begin + STRETCH_ELEMS, len(row)), PIECE_ELEMS)
        sent: list[Codes] = []
        return Stretch(
            row[begin:firsts.stop], lambda: sent.append(_send(between, row, firsts, codec)),
            lambda: _add(_receive(between, firsts, sent.pop()), row, firsts, combine, codec))
    return [stretch(begin) for begin in range(0, len(row), STRETCH_ELEMS)]


def all_reduce(turn: Turn, row: torch.Tensor, combine: Combine, codec: Codec) -> None:
    """Adds up a small `row` over the sites, in place. The first member's has the site's sum.

    That member hands the codes of all sites to the others. Each decodes and adds them up.
    """
    firsts = range(0, len(row), PIECE_ELEMS)

    def cross() -> Parcels:
        by_site = _receive(turn.between, firsts, _send(turn.between, row, firsts, codec))
        return {(site * len(firsts) + at, EVERYONE): code
                for site, codes in enumerate(by_site) for at, code in enumerate(codes)}
    codes = turn.inside.hand_out(turn.at_first(cross, {}))
    _add(([codes[begin + at] for at in range(len(firsts))]
          for begin in range(0, len(codes), len(firsts))), row, firsts, combine, codec)
