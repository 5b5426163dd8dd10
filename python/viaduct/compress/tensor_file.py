"""safetensors files, without the package of that name."""
from __future__ import annotations

import json
import mmap
from collections.abc import Mapping
from pathlib import Path

import torch

DTYPES = {"F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16,
          "I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8,
          "U8": torch.uint8, "BOOL": torch.bool, "C64": torch.complex64,
          "F8_E4M3": torch.float8_e4m3fn, "F8_E5M2": torch.float8_e5m2}


def load_file(path: str) -> dict[str, torch.Tensor]:
    """The tensors of a .safetensors file by name; they read the file when they are used."""
    with open(path, "rb") as f:
        length = int.from_bytes(f.read(8), "little")
        header = json.loads(f.read(length))
        data = mmap.mmap(f.fileno(), 0, access=mmap.ACCESS_COPY)
    tensors = {}
    for name, entry in header.items():
        if name != "__metadata__":
            first, end = entry["data_offsets"]
            dtype = DTYPES[entry["dtype"]]
            count = (end - first) // dtype.itemsize
            flat = (torch.frombuffer(data, dtype=dtype, count=count, offset=8 + length + first)
                    if count else torch.empty(0, dtype=dtype))
            tensors[name] = flat.reshape(entry["shape"])
    return tensors


def save_file(tensors: Mapping[str, torch.Tensor], path: Path) -> None:
    names = {dtype: name for name, dtype in DTYPES.items()}
    ordered = sorted(tensors.items(), key=lambda item: -item[1].element_size())     # aligns them
    table, at = {}, 0
    for name, tensor in ordered:
        end = at + tensor.numel() * tensor.element_size()
        table[name] = {"dtype": names[tensor.dtype], "shape": list(tensor.shape),
                       "data_offsets": [at, end]}
        at = end
    header = json.dumps(table).encode()
    header += b" " * (-len(header) % 8)
    with path.open("wb") as out:
        out.write(len(header).to_bytes(8, "little") + header)
        for _, tensor in ordered:
            out.write(tensor.contiguous().reshape(-1).view(torch.uint8).numpy().data)
