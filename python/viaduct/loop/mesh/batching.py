"""Groups a site's chunks into large batches, for GPUs. No I/O.

In a turn, each owner has one batch. A window is the part of a turn that one collective moves: a
table with a row for each owner, in which each rank touches only the elements that it holds.
"""
from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from ...common.tensors.local_shards import Box
from .layout import Batch, Chunk, Piece, split

BATCH_ELEMENTS, TABLE_ELEMENTS = 1 << 24, 1 << 26
ROW_ALIGN = 32      # NCCL is slower with rows that are not aligned
PiecesOf = Callable[[int, Box], Iterable[Piece]]    # of a part of a chunk


class Part(NamedTuple):
    """Says where a piece lies in a flat tensor."""

    piece: Piece
    strides: tuple[int, ...]
    offset: int


class Window(NamedTuple):
    width: int              # of a row
    span: slice             # of this rank's batch, with which its row begins
    held: list[Part]        # in the table
    owned: list[Part]       # in this rank's row
    adds: bool              # some element has several holders


class _Slab(NamedTuple):
    """Describes consecutive elements of a chunk, and their place in its batch."""

    chunk: int
    box: Box
    start: int
    stop: int


def _round_up(count: int, unit: int) -> int:
    return count + -count % unit


def runs(sizes: Sequence[int], most: int) -> list[range]:
    """Divides the indices, in order, into runs whose sizes add up to at most `most`.

    A larger item is alone in its run.
    """
    starts: list[int] = []
    load = 0
    for index, size in enumerate(sizes):
        load += size
        if load > most or not starts:
            starts.append(index)
            load = size
    return list(map(range, starts, [*starts[1:], len(sizes)]))


def batches_of(indices: Sequence[int], chunks: Sequence[Chunk], align: int) -> list[Batch]:
    sizes, found = [_round_up(chunks[index].elements, align) for index in indices], []
    for run in runs(sizes, BATCH_ELEMENTS):
        offsets = [0]
        for at in run:
            offsets.append(offsets[-1] + sizes[at])
        found.append(Batch(tuple(indices[at] for at in run), tuple(offsets[:-1]), offsets[-1]))
    return found


def _rows(batch: Batch | None, chunks: Sequence[Chunk], most: int) -> list[list[_Slab]]:
    rows: list[list[_Slab]] = []
    for index, start in zip(batch.chunks, batch.offsets) if batch else ():
        for box in split(chunks[index].box, most):
            stop = start + math.prod(box.count)
            if not rows or stop - rows[-1][0].start > most:
                rows.append([])
            rows[-1].append(_Slab(index, box, start, stop))
            start = stop
    return rows


def _parts(row: list[_Slab], pieces_of: PiecesOf) -> Iterable[Part]:
    for slab in row:
        strides = tuple(math.prod(slab.box.count[d + 1:]) for d in range(len(slab.box.count)))
        for piece in pieces_of(slab.chunk, slab.box):
            inside = sum((at - origin) * stride for at, origin, stride in
                         zip(piece.box.first, slab.box.first, strides))
            yield Part(piece, strides, slab.start - row[0].start + inside)


def windows_of(turn: Sequence[Batch | None], chunks: Sequence[Chunk], pieces_of: PiecesOf,
               rank: int) -> list[Window]:
    """Divides a turn, which has a batch for each owner, into windows.

    All ranks get equally many windows, of the same widths.
    """
    owners, found = [_rows(batch, chunks, TABLE_ELEMENTS // len(turn)) for batch in turn], []
    for number in range(max(map(len, owners))):
        rows = [each[number] if number < len(each) else [] for each in owners]
        spans = [slice(row[0].start, row[-1].stop) if row else slice(0, 0) for row in rows]
        width = _round_up(max(span.stop - span.start for span in spans), ROW_ALIGN)
        parts = [list(_parts(row, pieces_of)) for row in rows]
        held = [part._replace(offset=owner * width + part.offset)
                for owner, row in enumerate(parts) for part in row if rank in part.piece.holders]
        found.append(Window(width, spans[rank], held, parts[rank],
                            any(len(part.piece.holders) > 1 for row in parts for part in row)))
    return found
