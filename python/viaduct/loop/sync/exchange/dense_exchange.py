"""Gives and takes values that cross whole, so that the servers add them up.

On CPUs they lie in the outbox, and the link encodes them. A GPU encodes its own, batch by batch,
and the link sends each batch while the next ones are summed and copied.
"""
from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch

from ....common import timing
from ....common.native.link import ENCODINGS
from ....common.tensors import codecs
from ...mesh.layout import Batch
from ...mesh.sums import Sums
from .device_boxes import Copy
from .exchanges import Exchanges, Share, Sum

CODECS = {number: word for word, number in ENCODINGS.items()}


def collect(sums: Sums, exchanges: Exchanges, values: Mapping[str, torch.Tensor], *, scale: float,
            names: Collection[str], raw: bool) -> Share:
    """Writes the site's sum into the link's boxes.

    It is collective. raw: a copy of weights, which is rare and may include a whole frozen model.
    """
    if not sums.on_gpus:
        return Share(sums.collect(values, scale, exchanges.outbox, names, first_only=raw))
    codec = "none" if raw else CODECS[exchanges.link.encoding]
    share = Share(sums.moving_chunks(names), is_encoded=codec != "none")
    copies: list[Any] = []      # that may not have landed

    def copy_of(chunk: int, offset: int) -> Copy:
        return Copy(exchanges.outbox(chunk).data_ptr() if codec == "none"
                    else exchanges.codebox(chunk), codecs.size_bytes(codec, offset),
                    codecs.size_bytes(codec, sums.chunks[chunk][1]))

    @timing.part("link")
    def take(batch: Batch, flat: torch.Tensor) -> None:
        copies.append(exchanges.boxes.to_host(
            codecs.encode(codec, flat), map(copy_of, batch.chunks, batch.offsets), pins=not raw))
        if len(copies) > 1:     # the GPU has this batch to work on meanwhile
            exchanges.boxes.wait(copies.pop(0))
            exchanges.send_before(batch.chunks[0], share)

    with exchanges.boxes.copying(sums.device):
        sums.collect_batches(values, scale, take, names, raw, codecs.ALIGN_ELEMENTS)
    return share


def deliver(sums: Sums, exchanges: Exchanges, total: Sum, *, into: Mapping[str, torch.Tensor],
            scale: float, names: Collection[str], raw: bool,
            order: Iterable[int] | None = None) -> dict[str, torch.Tensor]:
    """Hands a sum to the site's ranks, by Sums.deliver or Sums.deliver_batches.

    It is collective.
    """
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
        return sums.deliver_batches(fill, names, scale, into, codecs.ALIGN_ELEMENTS, order)
