"""Makes a sum with a codec whose values stay on the GPUs. Not run on a GPU.

The site's first member encodes, and hands the codes of all sites to the others. Each decodes and
adds them up. Messages and bits are those of Between.all_reduce, so another site may have CPUs.
"""
from __future__ import annotations

import functools

import torch

from .between import PIECE_ELEMS, fold
from .calls import Turn
from .inside import Combine
from .observers import Codec
from .parcels import EVERYONE, Parcels

STRETCH_ELEMS = 32 * PIECE_ELEMS    # bounds the memory of a call; as large as a bucket of DDP


def all_reduce(turn: Turn, row: torch.Tensor, combine: Combine, codec: Codec) -> None:
    """Adds up `row` over the sites, in place. The first member's `row` has the site's sum."""
    stretches = [range(begin, min(begin + STRETCH_ELEMS, len(row)), PIECE_ELEMS)
                 for begin in range(0, len(row), STRETCH_ELEMS)]
    sent: dict[int, torch.Tensor] = {}

    def send() -> None:
        for firsts in stretches:
            for first, code in zip(firsts, codec.encode_pieces(row, firsts)):
                sent[first] = code
                turn.between.send_addend(row, first, code)

    def receive(firsts: range) -> Parcels:
        by_site = zip(*(turn.between.addends(first, sent.pop(first)) for first in firsts))
        return {(site * len(firsts) + at, EVERYONE): code
                for site, codes in enumerate(by_site) for at, code in enumerate(codes)}

    turn.at_first(send, None)
    for firsts in stretches:
        codes = turn.inside.hand_out(turn.at_first(functools.partial(receive, firsts), {}))
        row[firsts.start:firsts.stop].copy_(fold((
            codec.decode_pieces([codes[begin + at] for at in range(len(firsts))], row, firsts)
            for begin in range(0, len(codes), len(firsts))), combine))
