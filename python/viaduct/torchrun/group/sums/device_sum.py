"""Makes a sum with a codec whose values stay on the GPUs. Not run on a GPU.

Messages and bits are those of transport/all_reduce.py, so another site may have CPUs.
"""
from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch

from ....common import locks
from ..observers import Codec
from ..running.calls import Turn
from ..transport.all_reduce import AtServers, AtSites, Whole, exchange
from ..transport.between import Between, Stretch, fold
from ..transport.inside import Combine
from ..transport.parcels import EVERYONE, Parcels

STRETCH_PIECES = 32     # bounds the memory of a call; as large as a bucket of DDP
_coding = locks.lock()      # so the open calls need that memory only once
Codes = Sequence[torch.Tensor]      # of one site, by piece


def _send(way: Whole | AtSites | AtServers, row: torch.Tensor, firsts: range, codec: Codec) -> None:
    with _coding:
        codes = codec.encode_pieces(row, firsts)
    for first, code in zip(firsts, codes):
        way.send(first, code)


def _receive(way: Whole | AtSites | AtServers, firsts: range) -> list[Codes]:
    """Returns the codes of each site, or only those of the sum."""
    return list(zip(*map(way.codes, firsts)))


def _add(by_site: Iterable[Codes], row: torch.Tensor, firsts: range, combine: Combine,
         codec: Codec) -> None:
    with _coding:
        row[firsts.start:firsts.stop].copy_(fold(
            (codec.decode_pieces(codes, row, firsts) for codes in by_site), combine))


def stretches(between: Between, row: torch.Tensor, combine: Combine, codec: Codec) -> list[Stretch]:
    """Returns the stretches that add up a slice over the sites, in place."""
    way = exchange(between, row, combine, codec)
    step = way.firsts.step

    def stretch(begin: int) -> Stretch:
        firsts = range(begin, min(begin + STRETCH_PIECES * step, len(row)), step)
        return Stretch(row[begin:firsts.stop], lambda: _send(way, row, firsts, codec),
                       lambda: _add(_receive(way, firsts), row, firsts, combine, codec))
    return [stretch(begin) for begin in way.firsts[::STRETCH_PIECES]]


def all_reduce(turn: Turn, row: torch.Tensor, combine: Combine, codec: Codec) -> None:
    """Adds up a small `row` over the sites, in place. The first member's has the site's sum.

    That member hands the codes of all sites to the others. Each decodes and adds them up.
    """
    way = exchange(turn.between, row, combine, codec)
    firsts = way.firsts

    def cross() -> Parcels:
        _send(way, row, firsts, codec)
        by_site = _receive(way, firsts)
        return {(site * len(firsts) + at, EVERYONE): code
                for site, codes in enumerate(by_site) for at, code in enumerate(codes)}
    codes = turn.inside.hand_out(turn.at_first(cross, {}))
    _add(([codes[begin + at] for at in range(len(firsts))]
          for begin in range(0, len(codes), len(firsts))), row, firsts, combine, codec)
