"""Changes that cross as codes of topk.py.

Servers cannot add such codes up. So each site has a tensor of its own beside each chunk, as it has
a note, and the chunk's owner at every site decodes and adds them all. The chunk itself does not
cross then, and on CPUs its outbox is the room for that work.
Of a GPU, only codes reach the host.

Servers do not decode the codes, because their sum is dense, and a joined site would fetch it in
fp32. The C decoder checks each code also for a GPU, because a wrong index there ends the process.
"""
from __future__ import annotations

import functools
import itertools
from collections.abc import Collection, Mapping, Sequence

import torch

from ....common import timing
from ....common.local_steps import tensor_lists
from ....common.native import topk
from ....common.tensors import topk_codec
from ....common.tensors.local_shards import local
from ...mesh.layout import Batch
from ...mesh.sums import Sums
from .device_boxes import Copy
from .exchanges import Exchanges, Sum

CODED = "top-k"     # the kind of such an exchange
Addend = tuple[float, Mapping[int, torch.Tensor]]       # a factor, and the codes by their chunks


def _in_a_row(codes: Sequence[torch.Tensor]) -> list[Copy]:
    offsets = itertools.accumulate((code.nbytes for code in codes), initial=0)
    return [Copy(code.data_ptr(), offset, code.nbytes) for code, offset in zip(codes, offsets)]


class TopKExchange:
    """encode() and deliver() are collective."""

    def __init__(self, sums: Sums, density: float) -> None:
        self._sums, self._density = sums, density
        self.words = [topk.words(elements, density) for _, elements in sums.chunks]

    @timing.part("link")
    @torch.no_grad()
    def encode(self, exchanges: Exchanges, residuals: Mapping[str, torch.Tensor],
               names: Collection[str]) -> list[int]:
        """Takes what it encodes out of `residuals`. Returns this rank's chunks that have a code."""
        into = {name: torch.empty_like(local(residual)) for name, residual in residuals.items()}
        if self._sums.on_gpus:
            with exchanges.boxes.copying(self._sums.device):
                chunks = self._sums.collect_batches(
                    residuals, 1.0, functools.partial(self._encode_batch, exchanges), names)
            codes = {chunk: exchanges.code_outbox(chunk) for chunk in chunks}
            fill = functools.partial(self._add_batch, exchanges, [(1.0, codes)], True)
            with exchanges.boxes.copying(self._sums.device):
                sent = self._sums.deliver_batches(fill, names, 1.0, into)
        else:
            chunks = self._sums.collect(residuals, 1.0, exchanges.outbox, names)
            for chunk in chunks:
                topk.encode(exchanges.outbox(chunk), self._density, exchanges.code_outbox(chunk))
            sent = self._sums.deliver(exchanges.outbox, names, 1.0, into)
        tensor_lists.subtract((residuals[name], sent[name]) for name in sent if name in residuals)
        return chunks

    @timing.part("link")
    @torch.no_grad()
    def deliver(self, exchanges: Exchanges, result: Sum, readers: Mapping[str, float], *,
                into: Mapping[str, torch.Tensor], scale: float,
                names: Collection[str]) -> dict[str, torch.Tensor]:
        """As Sums.deliver. A site counts once for each of its `readers`."""
        codes: dict[str, dict[int, torch.Tensor]] = {site: {} for site in readers}
        for chunk in self._sums.own_chunks(names):
            name, elements = self._sums.chunks[chunk]
            total = None if self._sums.on_gpus else exchanges.outbox(chunk).zero_()
            for site, count in readers.items():
                if (code := result.code(chunk, site)) is None:
                    continue
                try:
                    if total is None:       # on a GPU, a wrong place would end the process
                        topk.check(code, self._density, elements)
                        codes[site][chunk] = code
                    else:
                        topk.add_decoded(code, self._density, count, total)
                except ValueError as why:
                    raise RuntimeError(
                        f"the change of '{name}' from site {site} cannot "
                        f"be decoded: {why}. Use one version of Viaduct at all sites.") from None
        if not self._sums.on_gpus:
            return self._sums.deliver(exchanges.outbox, names, scale, into)
        addends = [(count, codes[site]) for site, count in readers.items()]
        fill = functools.partial(self._add_batch, exchanges, addends, result.is_in_inbox)
        with exchanges.boxes.copying(self._sums.device):
            return self._sums.deliver_batches(fill, names, scale, into)

    def _parts(self, batch: Batch, flat: torch.Tensor) -> dict[int, torch.Tensor]:
        return {chunk: flat.narrow(0, offset, self._sums.chunks[chunk][1])
                for chunk, offset in zip(batch.chunks, batch.offsets)}

    @timing.part("link")
    def _encode_batch(self, exchanges: Exchanges, batch: Batch, flat: torch.Tensor) -> None:
        codes = topk_codec.encode(list(self._parts(batch, flat).values()), self._density)
        copies = _in_a_row([exchanges.code_outbox(chunk) for chunk in batch.chunks])
        exchanges.boxes.to_host(torch.cat(codes), copies, pins=True)

    @timing.part("link")
    def _add_batch(self, exchanges: Exchanges, addends: Sequence[Addend], pins: bool, batch: Batch,
                   flat: torch.Tensor) -> None:
        totals = self._parts(batch, flat.zero_())
        for factor, codes in addends:
            if given := [chunk for chunk in batch.chunks if chunk in codes]:
                sizes = [codes[chunk].nbytes for chunk in given]
                data = flat.new_empty(sum(sizes), dtype=torch.uint8)
                exchanges.boxes.to_device(data, _in_a_row([codes[chunk] for chunk in given]), pins)
                topk_codec.add_decoded(data.split(sizes), self._density, factor,
                                       [totals[chunk] for chunk in given])
