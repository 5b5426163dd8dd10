"""The files of a seal or checkpoint as one store, from which any box of a tensor can be read."""
from __future__ import annotations

import functools
import math
from collections.abc import Collection, Sequence
from typing import Callable, NamedTuple

import torch

from ...common.tensors.local_shards import Box, intersect
from ...errors import ViaductError
from ..mesh.site import Site
from . import stages
from .tensor_file import DTYPE_NAMES, DTYPES, TensorFile, copy_box


class Held(NamedTuple):
    rank: int       # -1: of no rank in particular
    dtype: str
    shape: tuple[int, ...]
    box: Box
    elements: Callable[[int, int], torch.Tensor]


class Source:
    def __init__(self, name: str, files: Sequence[TensorFile], site: Site, site_name: str) -> None:
        self.name, self.files, self.label = name, files, files[0].label
        self.trees = {file.rank: file.tree for file in files if file.tree is not None}
        # Whether this very rank wrote a part of it.
        self.mine = (files[0].site, files[0].size) == (site_name, site.size)
        self.rank = site.rank if self.mine else 0
        self.is_checkpoint = False      # a seal leaves large frozen parameters out
        self.also_closes: list[Callable[[], None]] = []
        self._held: dict[str, list[Held]] = {}
        for file in files:
            for piece in file.pieces:
                self.add(piece.key, Held(file.rank, piece.dtype, piece.shape, piece.box,
                                         functools.partial(file.elements, piece)))

    def add(self, key: str, held: Held) -> None:
        self._held.setdefault(key, []).append(held)

    def borrow(self, key: str, other: Source, its_key: str) -> None:
        """Reads this tensor from another state."""
        self._held[key] = list(other._held.get(its_key, ()))

    def has(self, key: str, dtype: str, shape: tuple[int, ...]) -> bool:
        return any(h.dtype == dtype and h.shape == shape for h in self._held.get(key, ()))

    def elements(self, key: str) -> int:
        """That the files really have of a tensor, whatever its shape claims."""
        return sum(math.prod(held.box.count) for held in self._held.get(key, ()))

    def size_bytes(self, without: Collection[str]) -> int:
        """Replicas count once."""
        return sum(math.prod(box.count) * DTYPES[dtype].itemsize
                   for key, some in self._held.items() if key not in without
                   for box, dtype in {held.box: held.dtype for held in some}.items())

    def ranks(self) -> list[int]:
        """Those that have a tree, the one whose state this rank takes first."""
        return sorted(self.trees, key=lambda rank: (rank != self.rank, rank))

    def own(self, parameters: Collection[str]) -> object:
        """The node of the loop's own state, for a rank with these parameters."""
        tree = self.trees[self.rank]
        if self.mine and tree["parameters"].keys() == set(parameters):
            return tree["own"]
        return stages.own_of([self.trees[rank] for rank in self.ranks()], parameters)

    def read(self, key: str, shape: tuple[int, ...], box: Box, into: torch.Tensor,
             rank: int) -> None:
        """Fills `into` with a box of a tensor. Among replicas it takes that of `rank`."""
        if into.numel() == 0:
            return
        dtype = DTYPE_NAMES[into.dtype]
        chosen: list[tuple[Held, Box]] = []
        missing = into.numel()
        for held in sorted(self._held.get(key, ()), key=lambda h: (h.rank != rank, h.rank)):
            fits = (held.dtype, held.shape) == (dtype, shape)
            part = intersect(held.box, box) if fits and missing else None
            if part is not None and all(intersect(part, other) is None for _, other in chosen):
                chosen.append((held, part))
                missing -= math.prod(part.count)
        if missing:
            raise ViaductError(f"{self.name} lacks {missing} elements of '{key}'")
        for held, _ in chosen:
            copy_box(held.elements, held.box, into, box)

    def close(self) -> None:
        """Optional: the files also close when the source is dropped."""
        for file in self.files:
            file.close()
        for close in self.also_closes:
            close()
        self._held.clear()
