"""Keeps large memory for the next call, because new pages cost more than the cipher. No torch."""
from __future__ import annotations

import mmap
import weakref
from contextlib import suppress

SMALLEST_BYTES = 256 << 10      # malloc keeps less by itself
KEPT_BYTES_MAX = 256 << 20
# Oldest first. There is no lock, because the garbage collector may call _keep() anywhere.
_spares: dict[int, mmap.mmap] = {}


def _keep(memory: mmap.mmap) -> None:
    if len(memory) <= KEPT_BYTES_MAX:
        _spares[id(memory)] = memory
    while sum(map(len, (kept := _spares.copy()).values())) > KEPT_BYTES_MAX:
        _spares.pop(next(iter(kept)), None)


def _take(size_bytes: int) -> mmap.mmap:
    for key, memory in reversed(_spares.copy().items()):
        if size_bytes <= len(memory) <= 2 * size_bytes and _spares.pop(key, None) is memory:
            return memory
    memory = mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE)
    with suppress(OSError, AttributeError):     # a kernel or a Python without huge pages
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memory


def lend(size_bytes: int) -> memoryview:
    """Returns memory with any contents, which is taken back when this very object dies."""
    memory = _take(size_bytes)
    view = memoryview(memory)[:size_bytes]
    weakref.finalize(view, _keep, memory).atexit = False
    return view
