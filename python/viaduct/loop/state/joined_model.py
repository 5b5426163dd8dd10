"""The joined model in a checkpoint's HDF5 file, under the names of its state_dict."""
from __future__ import annotations

import ctypes
import functools
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from ...common.native import hdf5
from ...common.tensors.inventory import Inventory
from ...common.tensors.local_shards import Box, canonical_name, unwrap, whole
from .reader import Held, Source
from .tensor_file import CHUNK_BYTES, DTYPE_NAMES, DTYPES

HDF5_NAMES = {"float32": "fp32", "bfloat16": "bf16", "float16": "fp16", "float64": "fp64",
              "float8_e4m3fn": "fp8_e4m3", "float8_e5m2": "fp8_e5m2"}
TORCH_NAMES = {theirs: ours for ours, theirs in HDF5_NAMES.items()}


def listing(model: torch.nn.Module, inventory: Inventory) -> list[list[Any]]:
    """For each tensor: name, shape, dtype, whether it is a buffer, and the key that it has."""
    rows = []
    buffers = {(id(module), key): name for name, (module, key) in inventory.buffers.items()}
    for path, module in unwrap(model).named_modules(remove_duplicate=False):
        prefix = canonical_name(path + ".").lstrip(".")
        found = [(key, p, False, f"parameters/{inventory.names[id(p)]}")
                 for key, p in module._parameters.items() if p is not None]
        found += [(key, b, True, f"buffers/{buffers[id(module), key]}")
                  for key, b in module._buffers.items() if b is not None
                  and key not in module._non_persistent_buffers_set and b.layout == torch.strided]
        rows += [[prefix + key, tuple(t.shape), DTYPE_NAMES[t.dtype], is_buffer, stored]
                 for key, t, is_buffer, stored in found]
    return rows


def entries(rows: Sequence[Any]) -> tuple[list[hdf5.Entry], list[str]]:
    """Of the listings of all ranks, one after the other. Also the key of each."""
    found: dict[str, tuple[hdf5.Entry, str]] = {}
    first: dict[str, str] = {}
    for name, shape, dtype, is_buffer, key in rows:
        if name not in found:
            found[name] = hdf5.Entry(name, tuple(shape), HDF5_NAMES.get(dtype, dtype), is_buffer,
                                     first.get(key)), key
            first.setdefault(key, name)
    return [entry for entry, _ in found.values()], [key for _, key in found.values()]


def _dtype(entry: hdf5.Entry) -> torch.dtype:
    return DTYPES[TORCH_NAMES.get(entry.dtype, entry.dtype)]


def _moved(entry: hdf5.Entry) -> torch.dtype:
    return torch.float32 if hdf5.widened(entry.dtype) else _dtype(entry)


def _rows(source: Source) -> list[Any]:
    return [row for rank in sorted(source.trees) for row in source.trees[rank]["model"]]


def write(folder: Path, source: Source, files: Sequence[str], meta: Mapping[str, object],
          share: hdf5.Share | None = None) -> list[hdf5.Member]:
    listed, keys = entries(_rows(source))
    window: list[Any] = [-1, 0, torch.empty(0)]     # entry, first element, values

    def read(index: int, first: int, count: int, address: int) -> None:
        entry = listed[index]
        while count:        # no element is read twice, which is slow in an encrypted file
            if window[0] != index or not 0 <= first - window[1] < len(window[2]):
                box, row = whole(entry.shape), math.prod(entry.shape[1:])
                if entry.shape:
                    end = min(entry.shape[0], -(-(first + CHUNK_BYTES // 4) // row))
                    box = Box((first // row, *box.first[1:]),
                              (end - first // row, *entry.shape[1:]))
                values = torch.empty(box.count, dtype=_dtype(entry), device="cpu")
                source.read(keys[index], entry.shape, box, values, 0)
                window[:] = index, first // row * row, values.to(_moved(entry)).view(-1)
            part = window[2][first - window[1]:][:count]
            ctypes.memmove(address, part.data_ptr(), part.nbytes)
            first, count, address = first + len(part), count - len(part), address + part.nbytes

    return hdf5.write(folder, listed, read, files, meta, share)


def elements(reader: hdf5.Reader, entry: hdf5.Entry, first: int, count: int) -> torch.Tensor:
    """Of a row-major tensor."""
    values = torch.empty(count, dtype=_moved(entry), device="cpu")
    reader.read(entry.name, first, count, values.data_ptr())
    return values


def attach(folder: Path, source: Source) -> None:
    """Lets the source read parameters from HDF5."""
    reader = hdf5.Reader(folder)
    source.also_closes.append(reader.close)
    stored = {entry.name: entry for entry in reader.entries}

    for listed, key in zip(*entries(_rows(source))):
        entry = stored[listed.name]
        if not listed.is_buffer and listed.alias is None:
            source.add(key, Held(-1, DTYPE_NAMES[_dtype(entry)], tuple(entry.shape),
                                 whole(entry.shape), functools.partial(elements, reader, entry)))
