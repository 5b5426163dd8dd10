"""Tells glibc's allocator that each step needs the memory of the step before."""
from __future__ import annotations

import contextlib
import ctypes
import mmap
import os

M_TRIM_THRESHOLD, M_TOP_PAD, M_MMAP_THRESHOLD = -1, -2, -3     # of <malloc.h>
KEPT_BYTES = 256 << 20
LARGEST_KEPT_BYTES = 32 << 20       # glibc accepts no more
USUAL_PAD_BYTES = 128 << 10


def keep_freed_memory(on_cpu: bool = True) -> None:
    """By default glibc returns a step's activations to the kernel, which clears their pages again
    in the next step. The user's own settings of the allocator stay."""
    if "glibc.malloc." in os.environ.get("GLIBC_TUNABLES", "") or any(
            name.startswith("MALLOC_") for name in os.environ):
        return
    with contextlib.suppress(AttributeError):       # another C library
        mallopt = ctypes.CDLL(None).mallopt
        if mallopt(M_MMAP_THRESHOLD, LARGEST_KEPT_BYTES):
            mallopt(M_TRIM_THRESHOLD, KEPT_BYTES)
            if on_cpu:
                _grow_in_huge_pages()


def _grow_in_huge_pages() -> None:
    """Many kernels give them only on request. This takes address space, and no memory yet."""
    libc = ctypes.CDLL(None)
    libc.malloc.restype = libc.sbrk.restype = ctypes.c_void_p
    first = libc.sbrk(ctypes.c_ssize_t(0)) // mmap.PAGESIZE * mmap.PAGESIZE
    libc.mallopt(M_TOP_PAD, KEPT_BYTES - 2 * LARGEST_KEPT_BYTES)
    libc.free(ctypes.c_void_p(libc.malloc(ctypes.c_size_t(LARGEST_KEPT_BYTES - mmap.PAGESIZE))))
    libc.mallopt(M_TOP_PAD, USUAL_PAD_BYTES)
    size_bytes = max(libc.sbrk(ctypes.c_ssize_t(0)) - first, 0)
    libc.madvise(ctypes.c_void_p(first), ctypes.c_size_t(size_bytes), mmap.MADV_HUGEPAGE)
