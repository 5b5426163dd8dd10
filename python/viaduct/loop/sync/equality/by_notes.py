"""Compares and sends tensors that the layout of the sums lacks: any type, and any mesh.

They cross inside notes, a few megabytes in each exchange. Each site gives each element once.
"""
from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from ....common.tensors import hashes
from ....common.tensors.hashes import bytes_of
from ....common.tensors.local_shards import Box, box_of, cut, intersect, local, whole
from ...mesh import layout
from ...mesh.site import Site
from .. import notes
from ..communicator import Communicator
from ..exchange.group import Result, Tensors
from ..notes import BufferList, Note

PIECE_BYTES = 8 << 20


class Row(NamedTuple):
    """A tensor of one site."""

    bits: str       # its hash
    shape: list[int]
    dtype: str
    is_even: bool   # the ranks that hold an element agree on it

    def fits(self, tensor: torch.Tensor) -> bool:
        return (self.shape, self.dtype) == (list(tensor.shape), str(tensor.dtype))


Table = dict[str, Row]
# Gives this rank's boxes. Returns the notes that count, each with its weight.
Carrier = Callable[[BufferList, bytes], Sequence[tuple[float, Note]]]


def table_of(told: Mapping[str, Any]) -> Table:
    """From JSON."""
    return {name: Row(*row) for name, row in told.items()}


def values_of(result: Result) -> dict[str, Any]:
    """By site: the field "value", which only its rank 0 gives."""
    return {site: next((each["value"] for each in note.fields["readers"] if "value" in each), None)
            for site, note in result.sites.items()}


def survey(site: Site, tensors: Tensors, known: Mapping[str, int]) -> Table:
    """Collective. known: hashes of this rank's boxes that need not be computed again."""
    boxes = {name: box_of(each) for name, each in tensors.items() if local(each).numel()}
    new = [name for name in boxes if name not in known]
    found = {**known, **dict(zip(new, hashes.box_hashes(
        [(local(tensors[name]), boxes[name].first) for name in new])))}
    kinds: dict[str, tuple[list[int], str]] = {}
    parts: dict[str, dict[str, int]] = {}
    uneven = set()
    for rows in site.share(lambda: [(name, tensors[name].shape, str(tensors[name].dtype),
                                     repr(tuple(box)), found[name])
                                    for name, box in boxes.items()]):
        for name, shape, dtype, box, bits in rows:
            if (kinds.setdefault(name, (shape, dtype)) != (shape, dtype)
                    or parts.setdefault(name, {}).setdefault(box, bits) != bits):
                uneven.add(name)
    return {name: Row(f"{sum(parts[name].values()) & hashes.MASK:x}", *kinds[name],
                      name not in uneven) for name in sorted(parts)}


def inside(site: Site) -> Carrier:
    """From the lowest holder of each element to the others."""
    def carry(listed: BufferList, data: bytes) -> list[tuple[float, Note]]:
        ranks = notes.decode(b"".join(site.gather(
            notes.encode([Note({"kind": "copy", "buffers": listed}, data)]))))
        return [(1.0, Note({"buffers": [box for each in ranks for box in each.fields["buffers"]]},
                           b"".join(each.data for each in ranks)))]
    return carry


def across(comm: Communicator, weights: Mapping[str, float]) -> Carrier:
    """weights: of the sites in a mean; by default 1."""
    def carry(listed: BufferList, data: bytes) -> list[tuple[float, Note]]:
        result = comm.exchange("compare", fields={"buffers": listed}, data=data)
        return [(weights.get(site, 1.0), note) for site, note in result.sites.items()]
    return carry


@torch.no_grad()
def unite(site: Site, table: Table, tensors: Tensors, carry: Carrier, *, gives: bool = True,
          withheld: Collection[str] = ()) -> None:
    """Collective. The tensors of the table become the mean of the sites that give them."""
    if not table:
        return
    held = {name: box_of(tensors[name]) for name, row in table.items()
            if name in tensors and row.fits(tensors[name]) and local(tensors[name]).numel()}
    ranks = site.share(lambda: held)
    given = {name for name, box in ranks[site.rank].items() if gives and name not in withheld
             and all(other.get(name) != box for other in ranks[:site.rank])}
    for piece in _pieces(table):
        mine = {name: part for name, box in piece.items()
                if name in held and (part := intersect(box, held[name]))}
        views = {name: cut(local(tensors[name]), held[name], part) for name, part in mine.items()}
        listed = [(name, [*part.first, *part.count], views[name].nbytes)
                  for name, part in mine.items() if name in given]
        found = [(weight, _unpack(note, mine, views)) for weight, note in carry(
            listed, b"".join(bytes_of(views[name]) for name, _, _ in listed))]
        for name, view in views.items():
            if values := [(weight, each[name]) for weight, each in found if name in each]:
                with torch.inference_mode():
                    view.copy_(mean_of(values))


def _pieces(table: Table) -> Iterator[dict[str, Box]]:
    piece: dict[str, Box] = {}
    size_bytes = 0
    for name, row in sorted(table.items()):
        element_bytes = getattr(torch, row.dtype.rpartition(".")[2]).itemsize
        for box in layout.split(whole(row.shape), PIECE_BYTES // element_bytes):
            more_bytes = math.prod(box.count) * element_bytes
            if name in piece or size_bytes + more_bytes > PIECE_BYTES:
                yield piece
                piece, size_bytes = {}, 0
            piece[name] = box
            size_bytes += more_bytes
    yield piece


def _unpack(note: Note, wanted: Mapping[str, Box], views: Tensors) -> dict[str, torch.Tensor]:
    found: dict[str, torch.Tensor] = {}
    at = 0
    for name, numbers, size_bytes in note.fields["buffers"]:
        box = Box(tuple(numbers[:len(numbers) // 2]), tuple(numbers[len(numbers) // 2:]))
        if name in wanted and (part := intersect(box, wanted[name])):
            if name not in found:
                found[name] = views[name].to("cpu", copy=True)
            values = torch.frombuffer(bytearray(note.data[at:at + size_bytes]),
                                      dtype=views[name].dtype).view(box.count)
            cut(found[name], wanted[name], part).copy_(cut(values, box, part))
        at += size_bytes
    return found


def mean_of(values: Sequence[tuple[float, torch.Tensor]]) -> torch.Tensor:
    """Where all sites have whole numbers, as in a mask or an index, the first site's count."""
    first, total = values[0][1], sum(weight for weight, _ in values)
    if len(values) == 1 or not total or not (first.is_floating_point() or first.is_complex()):
        return first
    wide = [each.to(torch.complex128 if first.is_complex() else torch.float64)
            for _, each in values]
    mean, stays = torch.zeros_like(wide[0]), torch.ones_like(first, dtype=torch.bool)
    for (weight, _), each in zip(values, wide):
        mean += each * (weight / total)
        stays &= each.real == each.real.round()
    return torch.where(stays, wide[0], mean).to(first.dtype)
