"""Values that cross whole, so that the servers add them up.

On CPUs they lie in the outbox, and the link encodes them. A GPU encodes its own, batch by batch.
"""
from __future__ import annotations

from collections.abc import Collection, Mapping

import torch

from .. import timing
from ..mesh.layout import Batch
from ..mesh.sums import Sums
from ..native.link import ENCODINGS
from ..tensors import codecs
from .device_boxes import Copy
from .exchanges import Exchanges, Share, Sum

CODECS = {number: word for word, number in ENCODINGS.items()}


def collect(sums: Sums, exchanges: Exchanges, values: Mapping[str, torch.Tensor], *, scale: float,
            names: Collection[str], raw: bool) -> Share:
    """Collective. raw: a copy of weights, which is rare and may include a whole frozen model."""
    if not sums.on_gpus:
        return Share(sums.collect(values, scale, exchanges.outbox, names, first_only=raw))
    codec = "none" if raw else CODECS[exchanges.link.encoding]

    def copy_of(chunk: int, offset: int) -> Copy:
        return Copy(exchanges.outbox(chunk).data_ptr() if codec == "none"
                    else exchanges.codebox(chunk), codecs.size_bytes(codec, offset),
                    codecs.size_bytes(codec, sums.chunks[chunk][1]))

    @timing.part("link")
    def take(batch: Batch, flat: torch.Tensor) -> None:
        exchanges.boxes.to_host(codecs.encode(codec, flat),
                                map(copy_of, batch.chunks, batch.offsets), pins=not raw)

    with exchanges.boxes.copying(sums.device):
        return Share(sums.collect_batches(values, scale, take, names, raw, codecs.ALIGN_ELEMENTS),
                     is_encoded=codec != "none")


def deliver(sums: Sums, exchanges: Exchanges, total: Sum, *, into: Mapping[str, torch.Tensor],
            scale: float, names: Collection[str], raw: bool) -> dict[str, torch.Tensor]:
    """Collective. As Sums.deliver."""
    if not sums.on_gpus:
        return sums.deliver(total.chunk, names, scale, into)

    def copy_of(chunk: int, offset: int) -> Copy:
        values = total.chunk(chunk)
        assert values.numel() == sums.chunks[chunk][1]
        return Copy(values.data_ptr(), 4 * offset, values.nbytes)

    @timing.part("link")
    def fill(batch: Batch, flat: torch.Tensor) -> None:
        exchanges.boxes.to_device(flat.view(torch.uint8), map(copy_of, batch.chunks, batch.offsets),
                                  pins=total.is_in_inbox and not raw)

    with exchanges.boxes.copying(sums.device):
        return sums.deliver_batches(fill, names, scale, into, codecs.ALIGN_ELEMENTS)
