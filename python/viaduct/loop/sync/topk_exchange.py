"""Changes that cross as codes of topk.py.

Servers cannot add such codes up. So each site has a tensor of its own beside each chunk, as it has
a note, and the chunk's owner at every site decodes and adds them all. The chunk itself does not
cross then, and its outbox is the room for that work.
"""
from __future__ import annotations

from collections.abc import Collection, Mapping

import torch

from ..mesh.sums import Sums
from ..native import topk
from .exchanges import Exchanges, Sum

CODED = "top-k"     # the kind of such an exchange


class TopKExchange:
    """encode() is collective."""

    def __init__(self, sums: Sums, density: float) -> None:
        self._sums, self._density = sums, density
        self.words = [topk.words(elements, density) for _, elements in sums.chunks]

    @torch.no_grad()
    def encode(self, exchanges: Exchanges, residuals: Mapping[str, torch.Tensor],
               names: Collection[str]) -> list[int]:
        """Takes what it encodes out of `residuals`. Returns this rank's chunks that have a code."""
        chunks = self._sums.collect(residuals, 1.0, exchanges.outbox, names)
        for chunk in chunks:
            topk.encode(exchanges.outbox(chunk), self._density, exchanges.code_outbox(chunk))
        into = {name: torch.empty_like(residual) for name, residual in residuals.items()}
        for name, sent in self._sums.deliver(exchanges.outbox, names, 1.0, into).items():
            if name in residuals:
                residuals[name].sub_(sent)
        return chunks

    @torch.no_grad()
    def add_up(self, exchanges: Exchanges, result: Sum, readers: Mapping[str, float],
               names: Collection[str]) -> None:
        """Into the outboxes of the chunks. A site counts once for each of its `readers`."""
        for chunk in self._sums.own_chunks(names):
            total = exchanges.outbox(chunk).zero_()
            for site, count in readers.items():
                code = result.code(chunk, site)
                try:
                    if code is not None:
                        topk.add_decoded(code, self._density, count, total)
                except ValueError as why:
                    raise RuntimeError(
                        f"the change of '{self._sums.chunks[chunk][0]}' from site {site} cannot "
                        f"be decoded: {why}. Use one version of Viaduct at all sites.") from None
