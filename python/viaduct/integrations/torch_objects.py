"""Small questions about PyTorch's objects, which need nothing of a run."""
from __future__ import annotations

import ctypes
from collections.abc import Iterator

import torch

MAX_SAMPLERS = 8


def bytes_of(tensor: torch.Tensor) -> bytes:
    """In row-major order, without NumPy, which lacks bfloat16."""
    plain = tensor.detach().cpu().contiguous()
    return ctypes.string_at(plain.data_ptr(), plain.nbytes) if plain.nbytes else b""


def tensor_of(data: bytes, dtype: torch.dtype) -> torch.Tensor:
    """The way back, to one dimension."""
    return torch.frombuffer(bytearray(data), dtype=dtype) if data else torch.empty(0, dtype=dtype)


def is_stateful(value: object) -> bool:
    return not isinstance(value, type) and all(
        callable(getattr(value, name, None)) for name in ("state_dict", "load_state_dict"))


def nested(sampler: object) -> Iterator[object]:
    """A sampler and those that it wraps."""
    for _ in range(MAX_SAMPLERS):
        if sampler is None:
            return
        yield sampler
        sampler = getattr(sampler, "batch_sampler", getattr(sampler, "sampler", None))
