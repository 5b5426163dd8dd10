"""Keeps a large model's weights out of the way while another copy or program needs the memory."""
from __future__ import annotations

import ctypes
import gc
import mmap
import tempfile
import weakref
from pathlib import Path

import torch

LARGE_BYTES = 256 << 20     # several copies of a smaller model do no harm
ALIGNMENT = 64              # as PyTorch's own allocations have it
_mappings: weakref.WeakSet[mmap.mmap] = weakref.WeakSet()


def move_to_file(model: torch.nn.Module, folder: Path) -> None:
    """The model keeps working, as a script's metric= may need it: a page returns on use."""
    weights = [each for each in model.parameters()
               if type(each) is torch.nn.Parameter and each.layout == torch.strided
               and each.device.type == "cpu" and each.is_contiguous() and each.numel()]
    if sum(each.nbytes for each in weights) <= LARGE_BYTES:
        return
    with tempfile.TemporaryFile(dir=folder) as file:
        offsets = []
        for each in weights:    # through write(), which reports a full disk; a mapping would crash
            file.write(bytes(-file.tell() % ALIGNMENT))
            offsets.append(file.tell())
            file.write(each.detach().reshape(-1).view(torch.uint8).numpy().data)
        file.flush()
        mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_WRITE)
    for each, offset in zip(weights, offsets):
        each.data = torch.frombuffer(mapping, dtype=each.dtype, count=each.numel(),
                                     offset=offset).view(each.shape)
    _mappings.add(mapping)
    release_memory()


def release_memory() -> None:
    """Returns to the system what earlier steps have left, before one that needs much."""
    gc.collect()
    for mapping in _mappings:
        mapping.madvise(mmap.MADV_DONTNEED)     # it is shared with its file, so nothing is lost
    getattr(ctypes.CDLL(None), "malloc_trim", lambda _: 0)(0)
