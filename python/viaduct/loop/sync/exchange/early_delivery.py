"""Brings a sum into the gradients on the GPUs while its later pieces still cross the link.

The round is not committed then, so this is a guess. It holds for a turn whose chunks the link has
written only once, if the scale and the names have stayed. All other turns are delivered again.

This overwrites the site's own gradients, because a buffer would take 4 GB on each of 8 GPUs for a
model of 8B. So it happens only if the early notes show the sites, weights and batches of the step
before. If a second sum is needed all the same, the site starts again from its seal.
"""
from __future__ import annotations

import functools
import operator
from collections.abc import Iterator, Mapping, Sequence

import torch

from ....common import timing
from ....common.tensors import codecs
from ...mesh.site import Site
from ...mesh.sums import Sums
from .. import notes
from . import dense_exchange
from .exchanges import Exchanges, Sum

POLL_S = 0.01       # the end of the round cuts it short
Tensors = Mapping[str, torch.Tensor]


def _longer(wait_s: float) -> float:
    return min(wait_s + POLL_S, 10 * POLL_S)


class EarlyDelivery:
    """For one round that has been given. All methods are collective."""

    def __init__(self, site: Site, sums: Sums, exchanges: Exchanges, values: Tensors,
                 names: Sequence[str]) -> None:
        self._site, self._sums, self._exchanges = site, sums, exchanges
        self._values, self._names = values, names
        self._turns = sums.turns(names, codecs.ALIGN_ELEMENTS)
        self._scale = 0.0
        self.delivered = 0      # a bit for each turn

    @timing.part("link")
    def await_notes(self) -> Sum | None:
        """The sum as far as it has come. None if that gains nothing."""
        if len(self._turns) < 2:
            return None
        self._exchanges.fetch_meanwhile()
        data, is_over, wait_s = b"", False, 0.0
        while not is_over:
            wait_s = _longer(wait_s)
            is_over = self._exchanges.arrives(wait_s)
            data = b"" if self._site.rank else self._exchanges.early_notes()
            is_over = any(self._site.gather(b"1" if data or is_over else b""))
        try:
            told = notes.decode(self._site.broadcast(data))
        except ValueError:      # pieces of two versions
            return None
        return self._exchanges.early_sum(told) if told else None

    def deliver(self, early: Sum, scale: float) -> None:
        """Overwrites the values."""
        self._scale = scale
        self._values = dense_exchange.deliver(
            self._sums, self._exchanges, early, into=self._values, scale=scale, names=self._names,
            raw=False, order=self._arriving())

    def finish(self, total: Sum, scale: float, names: Sequence[str]) -> dict[str, torch.Tensor]:
        """As Sums.deliver, after the commit."""
        order = None
        if self.delivered and total.is_in_inbox and (scale, names) == (self._scale, self._names):
            order = self._numbers(~(self.delivered & self._survey(True)[0]))
        return dense_exchange.deliver(self._sums, self._exchanges, total, into=self._values,
                                      scale=scale, names=names, raw=False, order=order)

    def _numbers(self, bits: int) -> list[int]:
        return [turn for turn in range(len(self._turns)) if bits >> turn & 1]

    def _survey(self, is_over: bool) -> tuple[int, bool]:
        """The turns that have arrived once at all ranks, and whether some rank's wait is over."""
        once = self._exchanges.arrived_once()
        mine = sum(all(map(once, chunks)) << turn for turn, chunks in enumerate(self._turns))
        ranks = self._site.share(lambda: (f"{mine:x}", is_over))
        return (functools.reduce(operator.and_, (int(bits, 16) for bits, _ in ranks)),
                any(over for _, over in ranks))

    def _arriving(self) -> Iterator[int]:
        """In any order, because a rank's chunks come from several servers at once."""
        is_over, wait_s = False, 0.0
        while not is_over and self._numbers(~self.delivered):
            with timing.part("link"):
                arrived, is_over = self._survey(self._exchanges.arrives(wait_s))
            new = self._numbers(arrived & ~self.delivered)
            self.delivered |= arrived
            wait_s = 0.0 if new else _longer(wait_s)
            yield from new
