"""Tells glibc's allocator that each step needs the memory of the step before."""
from __future__ import annotations

import contextlib
import ctypes
import os

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3     # of <malloc.h>
KEPT_BYTES = 256 << 20
LARGEST_KEPT_BYTES = 32 << 20       # glibc accepts no more


def keep_freed_memory() -> None:
    """By default glibc returns a step's activations to the kernel, which clears their pages again
    in the next step. The user's own settings of the allocator stay."""
    if "glibc.malloc." in os.environ.get("GLIBC_TUNABLES", "") or any(
            name.startswith("MALLOC_") for name in os.environ):
        return
    with contextlib.suppress(AttributeError):       # another C library
        mallopt = ctypes.CDLL(None).mallopt
        if mallopt(M_MMAP_THRESHOLD, LARGEST_KEPT_BYTES):
            mallopt(M_TRIM_THRESHOLD, KEPT_BYTES)
