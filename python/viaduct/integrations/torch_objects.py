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
    if not data:
        return torch.empty(0, dtype=dtype, device="cpu")
    return torch.frombuffer(bytearray(data), dtype=dtype)


def all_to(tensors: list[torch.Tensor], device: torch.device) -> list[torch.Tensor]:
    """From the host in one copy, because each copy waits for the device."""
    if device.type == "cpu" or len({each.dtype for each in tensors}) != 1:
        return [each.to(device) for each in tensors]
    flat = torch.cat([each.reshape(-1) for each in tensors]).to(device)
    parts = flat.split([each.numel() for each in tensors])
    return [part.view(each.shape) for part, each in zip(parts, tensors)]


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
