"""What frameworks expect of torch.distributed, but over the data ranks of all sites."""
from __future__ import annotations

import base64
import os
from typing import Any

import torch

from .. import Run, rank
from ..adapter import launch
from .adapt import OR_TORCHRUN
from .torch_objects import all_to, bytes_of, tensor_of

PIECE_CHARS = 8 << 20       # of all ranks in one exchange, so that it fits into a site's note
DTYPE_NAMES = {each: str(each).removeprefix("torch.") for each in vars(torch).values()
               if isinstance(each, torch.dtype)}
DTYPES = {name: dtype for dtype, name in DTYPE_NAMES.items()}


def planned_ranks() -> tuple[int, int] | None:
    """By the spec: the ranks before this site's, and those of all sites. None outside a run."""
    started = launch()
    if not started.site:
        return None
    return rank() - int(os.environ.get("RANK") or 0), sum(started.ranks.values())


def gather_tensors(run: Run, tensor: torch.Tensor) -> list[torch.Tensor]:
    """Each rank's tensor, bit for bit. They may differ in shape, and be of any size."""
    text, size = base64.b64encode(bytes_of(tensor)).decode(), PIECE_CHARS // run.world_size
    heads = run.gather([DTYPE_NAMES[tensor.dtype], list(tensor.shape), len(text), text[:size]])
    pieces = [[head[3]] for head in heads]
    for at in range(size, max(head[2] for head in heads), size):
        more = run.gather(text[at:at + size])
        if len(more) != len(pieces):
            raise RuntimeError("a site left while the ranks gathered a large tensor. Resume the "
                               "run.")
        for kept, piece in zip(pieces, more):
            kept.append(piece)
    return all_to([tensor_of(base64.b64decode("".join(kept)), DTYPES[head[0]]).view(head[1])
                   for head, kept in zip(heads, pieces)], tensor.device)


def reduce(run: Run, tensor: torch.Tensor, operation: str) -> torch.Tensor:
    """operation: sum, mean, avg, min, max or product. The result has the tensor's type."""
    every = torch.stack(gather_tensors(run, tensor))
    if operation in ("min", "max"):
        return every.amin(0) if operation == "min" else every.amax(0)
    if operation not in ("sum", "mean", "avg", "product"):
        raise ValueError(f"cannot reduce over the sites by '{operation}'. Use sum, mean, min, max "
                         "or product." + OR_TORCHRUN)
    total = every.prod(0) if operation == "product" else every.sum(0)
    return (total / len(every) if operation in ("mean", "avg") else total).to(tensor.dtype)


def broadcast(run: Run, value: object, source: int) -> Any:
    """Of a tensor, or of what JSON gives back as it was. Pickles never cross the link."""
    if isinstance(value, os.PathLike):
        value = os.fspath(value)
    mine = run.rank == source
    is_tensor = mine and isinstance(value, torch.Tensor)
    if mine and not is_tensor and not _is_json(value):
        raise TypeError(f"cannot broadcast this {type(value).__name__} to other sites. Send a "
                        "tensor, or numbers and strings in lists and dicts." + OR_TORCHRUN)
    is_tensor, plain = run.gather([is_tensor, value if mine and not is_tensor else None])[source]
    if not is_tensor:
        return plain
    given = value if mine and isinstance(value, torch.Tensor) else torch.empty(0)
    found = gather_tensors(run, given)[source]
    return found.to(value.device) if isinstance(value, torch.Tensor) else found


def _is_json(value: object) -> bool:
    if isinstance(value, dict):
        return all(isinstance(key, str) and _is_json(item) for key, item in value.items())
    if isinstance(value, list):
        return all(map(_is_json, value))
    return value is None or isinstance(value, (bool, int, float, str))
