"""Lists for torch._foreach_*, so that elementwise work on many tensors takes few kernels."""
from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import torch

from ..tensors.devices import is_gpu
from ..tensors.local_shards import local

MOST_ELEMENTS = 1 << 25     # of a list on a GPU; it bounds the temporaries
COPIED_ELEMENTS = 1 << 30   # a copy has no temporaries, but its kernel may count in 32 bits
CACHED_ELEMENTS = 1 << 16   # for each thread of a CPU
Row = Sequence[torch.Tensor]


def columns(rows: Iterable[Row], most_elements: int = 0) -> Iterator[list[list[torch.Tensor]]]:
    """A row has tensors of one shape and placement. Yields the columns of some rows at a time.

    A column has views of this rank's elements, of one device and dtype. On a CPU it has only one,
    which then stays in the cache from one operation to the next.
    """
    alike: dict[object, list[Row]] = {}
    most = most_elements or MOST_ELEMENTS
    for row in rows:
        mine = list(map(local, row))
        if not is_gpu(device := mine[0].device):
            yield [[tensor] for tensor in mine]
        elif mine[0].numel():
            kind = device, *[tensor.dtype for tensor in mine]
            alike.setdefault(kind, []).extend(_cut(mine, most))
    for parts in alike.values():
        first = elements = 0
        for end, part in enumerate(parts, 1):
            elements += part[0].numel()
            if end == len(parts) or elements + parts[end][0].numel() > most:
                yield [list(column) for column in zip(*parts[first:end])]
                first, elements = end, 0


def _cut(row: Row, most: int) -> Iterator[Row]:
    if row[0].numel() <= most:
        yield row
    elif count := most // row[0].shape[1:].numel():
        yield from zip(*(tensor.split(count) for tensor in row))
    else:
        for inner in zip(*(tensor.unbind() for tensor in row)):
            yield from _cut(inner, most)


def cache_sized(lists: Iterable[list[list[torch.Tensor]]]) -> Iterator[list[list[torch.Tensor]]]:
    """Cuts what columns() gives on a CPU, so that a temporary needs no new pages.

    Not for parameters: their versions would count the parts, and writes.py compares those.
    """
    most = CACHED_ELEMENTS * torch.get_num_threads()
    for some in lists:
        row = [column[0] for column in some]
        if row[0].numel() > most and all(each.is_cpu and each.is_contiguous() for each in row):
            for parts in zip(*(each.view(-1).split(most) for each in row)):
                yield [[part] for part in parts]
        else:
            yield some


def copy(pairs: Iterable[Row]) -> None:
    """The second of each pair into the first."""
    for targets, sources in columns(pairs, COPIED_ELEMENTS):
        torch._foreach_copy_(targets, sources)


def subtract(pairs: Iterable[Row]) -> None:
    """The second of each pair from the first."""
    for targets, sources in columns(pairs):
        torch._foreach_sub_(targets, sources)
