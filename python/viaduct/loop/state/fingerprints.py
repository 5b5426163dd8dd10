"""Hashes of all bits of tensors, fast enough for each seal. Only a site's ranks compare them."""
from __future__ import annotations

import functools
import zlib
from collections.abc import Callable, Sequence

import torch

from ...common.native import hdf5
from ...common.tensors import hashes
from . import tensor_file
from .tensor_file import memory_of, row_major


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


def of(boxes: Sequence[tuple[torch.Tensor, hashes.Index]]) -> list[int]:
    """One for each tensor, which begins at its index. A GPU gives another than a CPU."""
    on_gpus = iter(hashes.box_hashes([box for box in boxes if not box[0].is_cpu]))
    return [_of_host(tensor) if tensor.is_cpu else next(on_gpus) for tensor, _ in boxes]
