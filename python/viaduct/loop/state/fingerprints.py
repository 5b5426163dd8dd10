"""Hashes of all bits of tensors, fast enough for each seal. Only a site's ranks compare them."""
from __future__ import annotations

import functools
import weakref
import zlib
from collections.abc import Callable, Collection, Sequence

import torch

from ...common.native import hdf5
from ...common.tensors import hashes
from . import tensor_file
from .tensor_file import Item, memory_of, row_major


@functools.cache
def _checksum() -> Callable[[torch.Tensor, int], int]:
    try:
        hdf5.checksum(0, 0, 0)
    except ImportError:     # outside a run, a script needs no libviaduct
        return lambda part, seed: zlib.crc32(memory_of(part), seed)
    return lambda part, seed: hdf5.checksum(part.data_ptr(), part.nbytes, seed)


def _of_host(tensor: torch.Tensor) -> int:
    is_one_part = (tensor.nbytes <= tensor_file.CHUNK_BYTES and tensor.is_contiguous()
                   and not (tensor.is_conj() or tensor.is_neg()))
    value = 0
    for part in [tensor] if is_one_part else row_major(tensor):
        value = _checksum()(part, value)
    return value


class Fingerprints:
    def __init__(self) -> None:
        self._last: dict[str, tuple[weakref.ref[torch.Tensor], tuple[int, ...], int]] = {}

    def take(self, items: Sequence[Item], steady: Collection[str], afresh: bool) -> dict[str, int]:
        """By key. steady: keys of tensors that nothing writes behind PyTorch's back.

        A CPU reads about as slowly as it copies, so it reads those only after a change.
        """
        on_gpu = {item.key: (item.tensor, item.first) for item in items if not item.tensor.is_cpu}
        found = dict(zip(on_gpu, hashes.box_hashes(list(on_gpu.values()))))
        before, self._last = {} if afresh else self._last, {}
        for key, tensor in ((item.key, item.tensor) for item in items if item.key not in on_gpu):
            if key not in steady or tensor.is_inference():
                found[key] = _of_host(tensor)
                continue
            stamp = tensor._version, tensor.data_ptr(), hashes.glance([tensor])
            last = before.get(key)
            if last is None or last[0]() is not tensor or last[1] != stamp:
                last = weakref.ref(tensor), stamp, _of_host(tensor)
            self._last[key], found[key] = last, last[2]
        return found
