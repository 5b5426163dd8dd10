"""Divides a site's tensors into chunks, and finds who holds and who adds up each element. No I/O.

Shapes here are those of real numbers: a complex tensor has a last dimension of 2, a scalar is (1,).
"""
from __future__ import annotations

import hashlib
import itertools
import math
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ...common.tensors.local_shards import Box, intersect, whole

FEW_CHUNKS, MANY_CHUNKS = 64, 20_000
LEAST_ELEMENTS, MOST_ELEMENTS = 1 << 10, 1 << 22    # of a chunk, unless there would be too many
MOST_OWNED_ELEMENTS = 1 << 28
NAME_BYTES = 255
Ranks = tuple[int, ...]
Cell = tuple[Box, Ranks]    # elements that the same ranks hold


class Chunk(NamedTuple):
    name: str
    tensor: str
    box: Box
    elements: int


class Batch(NamedTuple):
    """Lists whole chunks of one owner, in rising order, and their places in a flat tensor."""

    chunks: tuple[int, ...]
    offsets: tuple[int, ...]
    elements: int


class Piece(NamedTuple):
    """Names elements of one chunk or cell with the same holders, and the rank that adds them up."""

    tensor: str
    box: Box
    holders: Ranks
    owner: int
    chunk: int = -1


class Round(NamedTuple):
    """Lists what a rank moves at once. Offsets count elements in the message between two ranks."""

    held: list[tuple[Piece, int]]                   # of other owners
    owned: list[tuple[Piece, dict[int, int]]]       # with an offset for each other holder
    held_elements: list[int]                        # by owner
    owned_elements: list[int]                       # by holder


class Route(NamedTuple):
    alone: list[Piece]      # this rank owns them, and no other holds them
    rounds: list[Round]     # equally many on all ranks


def split(box: Box, most: int) -> Iterator[Box]:
    """Yields the box in order, in whole rows of at most `most` elements.

    A longer row is split in turn.
    """
    if math.prod(box.count) <= most:
        yield from [box] if all(box.count) else []
        return
    dim = next(d for d in range(len(box.count)) if math.prod(box.count[d + 1:]) <= most)
    rows = box.count[dim]
    parts = -(-rows // (most // math.prod(box.count[dim + 1:])))
    for outer in itertools.product(*(range(i, i + n) for i, n in zip(box.first, box.count[:dim]))):
        for part in range(parts):
            low, high = rows * part // parts, rows * (part + 1) // parts
            yield Box((*outer, box.first[dim] + low, *box.first[dim + 1:]),
                      (*(1,) * dim, high - low, *box.count[dim + 1:]))


def _chunk_name(tensor: str, shape: Sequence[int], index: int) -> str:
    """Names a chunk by its tensor, that tensor's shape, and its index.

    So sites with other shapes differ even if they have equally many elements.
    """
    tail = f"[{'x'.join(map(str, shape))}]#{index}"
    name = (tensor + tail).encode()
    if len(name) > NAME_BYTES:
        tail = f"~{hashlib.sha256(name).hexdigest()[:32]}"
        return name[:NAME_BYTES - len(tail)].decode(errors="ignore") + tail
    return name.decode()


def chunks_of(shapes: Mapping[str, Sequence[int]]) -> list[Chunk]:
    total = sum(math.prod(shape) for shape in shapes.values())
    most = max(min(total // FEW_CHUNKS, MOST_ELEMENTS), LEAST_ELEMENTS, total // MANY_CHUNKS)
    return [Chunk(_chunk_name(name, shapes[name], index), name, box, math.prod(box.count))
            for name in sorted(shapes)
            for index, box in enumerate(split(whole(shapes[name]), most))]


def owners_of(weights: Sequence[int], ranks: int) -> list[int]:
    """Returns a rank for each chunk, rising from 0, so that all get about the same weight."""
    total = max(sum(weights), 1)
    return [min(before * ranks // total, ranks - 1)
            for before, _ in zip(itertools.accumulate(weights, initial=0), weights)]


def spread_owners(sizes: Sequence[int], trained: Sequence[bool], ranks: int) -> list[int]:
    """Chooses the owners of the chunks, so that each gets an equal part of what is trained.

    Frozen chunks count too if one rank would own much of a large frozen model: that rank would hold
    all its sums once it thaws.
    """
    weights, total = [size * trains for size, trains in zip(sizes, trained)], sum(sizes)
    owners, loads = owners_of(weights, ranks), [0] * ranks
    for owner, size in zip(owners, sizes):
        loads[owner] += size
    if any(trained) and max(loads) <= max(2 * total // ranks, MOST_OWNED_ELEMENTS):
        return owners
    moving = max(sum(weights), 1)
    # The trained chunks together weigh as much again as all chunks.
    return owners_of([size * moving + weight * total for size, weight in zip(sizes, weights)],
                     ranks)


def cells_of(shape: Sequence[int], boxes: Iterable[tuple[int, Box]]) -> list[Cell] | None:
    """Cuts a tensor into cells wherever a rank's box ends.

    None: no rank holds some of its elements.
    """
    if not all(shape):
        return []
    held = [(rank, box) for rank, box in boxes if all(box.count)]
    edges = [sorted({0, n, *(box.first[d] + end for _, box in held for end in (0, box.count[d]))})
             for d, n in enumerate(shape)]
    holders: dict[tuple[int, ...], list[int]] = {}
    for rank, box in held:
        for at in itertools.product(*(range(bisect_left(e, first), bisect_left(e, first + count))
                                      for e, first, count in zip(edges, *box))):
            holders.setdefault(at, []).append(rank)
    if len(holders) != math.prod(len(e) - 1 for e in edges):
        return None
    return [(Box(tuple(e[i] for e, i in zip(edges, at)),
                 tuple(e[i + 1] - e[i] for e, i in zip(edges, at))), tuple(sorted(ranks)))
            for at, ranks in sorted(holders.items())]


def _before_row(cells: Sequence[Any], row: int) -> int:
    """Returns how many of the cells begin before this row.

    They are sorted by their first element.
    """
    return bisect_left(cells, (((row,),),))


def chunk_pieces(index: int, chunk: Chunk, cells: Sequence[Cell], owner: int,
                 first_only: bool) -> Iterator[Piece]:
    row, rows = chunk.box.first[0], chunk.box.count[0]
    top = cells[_before_row(cells, row + 1) - 1][0].first[0]
    for cell, holders in cells[_before_row(cells, top):_before_row(cells, row + rows)]:
        box = intersect(cell, chunk.box)
        if box is not None:
            yield Piece(chunk.tensor, box, holders[:1] if first_only else holders, owner, index)


def cell_pieces(cells: Iterable[tuple[str, Cell]], ranks: int, most: int) -> Iterator[Piece]:
    """Divides cells into pieces, for sums that stay in the site.

    Of a piece's holders, the least busy one adds it up.
    """
    load = [0] * ranks
    for name, (cell, holders) in cells:
        if len(holders) == 1:
            yield Piece(name, cell, holders, holders[0])
            continue
        for box in split(cell, most):
            owner = min(holders, key=load.__getitem__)
            load[owner] += math.prod(box.count)
            yield Piece(name, box, holders, owner)


def most_peers(groups: Iterable[Ranks]) -> int:
    """Returns the most other ranks with which any rank shares groups, but at least 1."""
    peers: dict[int, set[int]] = {}
    for group in set(groups):
        for rank in group:
            peers.setdefault(rank, set()).update(group)
    return max([2, *map(len, peers.values())]) - 1


def route_of(pieces: Iterable[Piece], rank: int, ranks: int, most: int) -> Route:
    """Plans this rank's part in moving the pieces, which all ranks list alike.

    In a round, at most `most` elements pass between a holder and an owner, and all such pairs work
    at once.
    """
    route = Route([], [])
    free: dict[tuple[int, int], tuple[int, int]] = {}   # owner, holder: round, elements in it
    for piece in pieces:
        owner = piece.owner
        others = [other for other in piece.holders if other != owner]
        if not others:
            route.alone.extend([piece] if owner == rank else [])
            continue
        turn, load = max(free.get((owner, other), (0, 0)) for other in others)
        holds = rank in others
        for box in split(piece.box, most):
            elements = math.prod(box.count)
            turn, load = (turn + 1, elements) if load + elements > most else (turn, load + elements)
            if turn == len(route.rounds):
                route.rounds.append(Round([], [], [0] * ranks, [0] * ranks))
            now = route.rounds[turn]
            if owner == rank:
                now.owned.append((piece._replace(box=box),
                                  {other: now.owned_elements[other] for other in others}))
                for other in others:
                    now.owned_elements[other] += elements
            elif holds:
                now.held.append((piece._replace(box=box), now.held_elements[owner]))
                now.held_elements[owner] += elements
        free.update(((owner, other), (turn, load)) for other in others)
    return route
