"""safetensors files, without the package of that name."""
from __future__ import annotations

import mmap
from collections.abc import Mapping
from pathlib import Path

import torch

from .. import safetensors_header

DTYPES = {code: getattr(torch, name) for name, code in safetensors_header.ALL_TYPES.items()
          if hasattr(torch, name)}


def load_file(path: str) -> dict[str, torch.Tensor]:
    """The tensors of a .safetensors file by name; they read the file when they are used."""
    with open(path, "rb") as f:
        header = safetensors_header.decode(f.read)
        data = mmap.mmap(f.fileno(), 0, access=mmap.ACCESS_COPY)
    tensors = {}
    for name, entry in header.tensors.items():
        dtype = DTYPES[entry.dtype]
        count = entry.size_bytes // dtype.itemsize
        flat = (torch.frombuffer(data, dtype=dtype, count=count, offset=entry.offset)
                if count else torch.empty(0, dtype=dtype))
        tensors[name] = flat.reshape(entry.shape)
    return tensors


def save_file(tensors: Mapping[str, torch.Tensor], path: Path) -> None:
    names = {dtype: name for name, dtype in DTYPES.items()}
    ordered = sorted(tensors.items(), key=lambda item: -item[1].element_size())     # aligns them
    header = safetensors_header.encode(
        (name, names[tensor.dtype], tensor.shape, tensor.nbytes) for name, tensor in ordered)
    with path.open("wb") as out:
        out.write(header)
        for _, tensor in ordered:
            out.write(tensor.contiguous().reshape(-1).view(torch.uint8).numpy().data)
