"""Plans a rank's part in moving a set of tensors, and remembers it from step to step. No I/O."""
from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Optional

from ...common.tensors.local_shards import Box
from . import batching, layout, transports
from .layout import Batch, Piece

Names = tuple[str, ...]
Turn = tuple[Optional[Batch], Any]      # this rank's batch; the windows, or else a route
PIECE_ELEMENTS = 1 << 17    # stay in a core's cache while they are added, scaled and copied


class Plans:
    def __init__(self, rank: int, ranks: int, chunks: Sequence[layout.Chunk], owners: Sequence[int],
                 cells: Mapping[str, Sequence[layout.Cell]]) -> None:
        self._rank, self._ranks = rank, ranks
        self._chunks, self._owners, self._cells = chunks, owners, cells
        self.route = functools.lru_cache(maxsize=8)(self._make_route)
        self.turns = functools.lru_cache(maxsize=8)(self._make_turns)
        self.by_holders = functools.lru_cache(maxsize=8)(self._sort_by_holders)

    def _pieces(self, first_only: bool, index: int, box: Box) -> Iterator[Piece]:
        chunk = self._chunks[index]._replace(box=box)
        return layout.chunk_pieces(index, chunk, self._cells[chunk.tensor], self._owners[index],
                                   first_only)

    def _chunk_route(self, indices: Iterable[int], first_only: bool) -> layout.Route:
        pieces = (piece for index in indices
                  for piece in self._pieces(first_only, index, self._chunks[index].box))
        return layout.route_of(pieces, self._rank, self._ranks,
                               transports.message_bytes(self._ranks) // 4)

    def _indices(self, names: Names) -> list[int]:
        wanted = set(names)
        return [index for index, chunk in enumerate(self._chunks) if chunk.tensor in wanted]

    def _make_route(self, kind: str, names: Names, element_bytes: int,
                    by_nccl: bool = False) -> layout.Route:
        if kind in ("chunks", "first"):
            return self._chunk_route(self._indices(names), kind == "first")
        cells = [(name, cell) for name in names for cell in self._cells[name]]
        size_bytes = transports.message_bytes(self._ranks)
        if by_nccl:
            size_bytes = transports.GPU_BUCKET_BYTES // layout.most_peers(
                holders for _, (_, holders) in cells)
        most = size_bytes // element_bytes
        pieces: Iterable[Piece]
        if kind == "average":
            pieces = layout.cell_pieces(cells, self._ranks,
                                        most if by_nccl else min(most, PIECE_ELEMENTS))
        else:
            pieces = (Piece(name, box, ranks, ranks[0])
                      for name, (box, ranks) in cells if len(ranks) > 1)
        return layout.route_of(pieces, self._rank, self._ranks, most)

    def _make_turns(self, names: Names, align: int, first_only: bool,
                    by_table: bool) -> list[Turn]:
        pieces = functools.partial(self._pieces, first_only)
        owned: list[list[int]] = [[] for _ in range(self._ranks)]
        for index in self._indices(names):
            owned[self._owners[index]].append(index)
        turns = itertools.zip_longest(*(batching.batches_of(indices, self._chunks, align)
                                        for indices in owned))
        return [(turn[self._rank],
                 batching.windows_of(turn, self._chunks, pieces, self._rank) if by_table else
                 self._chunk_route((i for each in turn if each for i in each.chunks), first_only))
                for turn in turns]

    def _sort_by_holders(self, names: Names) -> tuple[Names, Names, Names]:
        """Sorts tensors into those without replicas, those whole on all ranks, and the others."""
        found: tuple[list[str], ...] = [], [], []
        for name in names:
            counts = [len(holders) for _, holders in self._cells[name]]
            found[0 if set(counts) <= {1} else 1 if counts == [self._ranks] else 2].append(name)
        return tuple(found[0]), tuple(found[1]), tuple(found[2])
