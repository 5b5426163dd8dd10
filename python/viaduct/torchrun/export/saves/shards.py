"""Joins the shards of one tensor, whichever format they have."""
from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any, Callable, NamedTuple

from ....compress.finite import STATISTICS
from . import tensors
from .tensors import Tensor


class Shard(NamedTuple):
    corner: tuple[int, ...]
    shape: tuple[int, ...]
    open: Callable[[], Tensor]


def joined(name: str, dtype: str, shape: tuple[int, ...], shards: Sequence[Shard]) -> Tensor:
    """Joins shards, given in the ranks' order. Without collectives, each rank saves its replica."""
    places: dict[tuple[tuple[int, ...], tuple[int, ...]], list[Shard]] = {}
    for each in shards:
        if 0 not in each.shape:     # of a rank that has got no row
            places.setdefault(each[:2], []).append(each)

    def values(shard: Shard) -> bytes:
        found = shard.open()
        if found.problem:
            raise ValueError(f"a shard of '{name}' {found.problem}")
        if (found.dtype, found.shape) != (dtype, shard.shape):
            raise ValueError(f"a shard of '{name}' does not fit")
        return b"".join(found.read())

    def read() -> Iterator[bytes]:
        import numpy
        if sum(math.prod(sizes) for _, sizes in places) < math.prod(shape):
            raise ValueError(f"a shard of '{name}' is missing")
        whole, filled = numpy.empty(shape, f"u{tensors.WIDTHS[dtype]}"), numpy.zeros(shape, bool)
        for (corner, sizes), (first, *replicas) in places.items():
            box: Any = (*(slice(at, at + size) for at, size in zip(corner, sizes)), ...)
            if not len(corner) == len(sizes) == len(shape) or whole[box].shape != sizes or (
                    filled[box].any()):
                raise ValueError(f"a shard of '{name}' does not fit")
            data = values(first)
            # The ranks of DDP differ in their running statistics, and those of rank 0 count.
            if not name.endswith((*STATISTICS, "num_batches_tracked")) and any(
                    values(each) != data for each in replicas):
                raise ValueError(f"its ranks have saved different values of '{name}', as for the "
                                 "parts of a model")
            whole[box] = tensors.as_array(data, dtype).reshape(sizes)
            filled[box] = True
        yield whole.tobytes()

    return Tensor(dtype, shape, read)
