"""Notices that the user's export() has loaded the model by itself, and from which save.

Otherwise the export would replace those weights with the ones of the newest save.
"""
from __future__ import annotations

import contextlib
import hashlib
import os
import sys
from collections.abc import Collection, Iterator
from typing import Any

from . import choice
from .saves import distributed, groups
from .source import Source, naming

NO_MATCH = ("export() reads {path}, but its model has not the weights of that save. Let export() "
            'return {{"weights": PATH}} to have a save loaded, or {{"weights": False}} to export '
            "the model as it is")


@contextlib.contextmanager
def opened_files() -> Iterator[set[str]]:
    paths: set[str] = set()
    listeners = [paths]     # a hook cannot be removed

    def hook(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and listeners and isinstance(arguments[0], (str, bytes, os.PathLike)):
            paths.add(os.path.abspath(os.fsdecode(arguments[0])))

    sys.addaudithook(hook)
    try:
        yield paths
    finally:
        listeners.clear()


def saves_among(opened: Collection[str], source: Source) -> list[str]:
    """Finds the saves among opened files by their paths' ends, as the folder's place is unknown."""
    ends: set[str] = set()
    for path in {*opened, *map(os.path.realpath, opened)}:
        parts = path.split("/")
        ends.update("/".join(parts[at:]) for at in range(len(parts)))
    # A file from before the training has the first weights, which a constructor may load.
    has_steps = any(each.step for each in source.files.values())
    # Safetensors are exported whatever export() has read, so a pickle must not fail that export.
    is_optional = choice.has_safetensors(source.files, has_steps)
    return [path for path in sorted(ends & source.files.keys())
            if (source.files[path].step or not has_steps)
            and not path.endswith((choice.SUFFIX, distributed.SHARDS))
            and not source.is_normalizer(path)
            and (not is_optional or source.is_readable(path)) and source.has_tensors(path)]


def origin(model: Any, paths: Collection[str], source: Source) -> str | None:
    """Finds the save that has the values of all the model's parameters, under whichever names."""
    import torch

    def digest(tensor: torch.Tensor) -> bytes:
        flat = tensor.detach().cpu().contiguous().reshape(-1)
        return hashlib.sha256(flat.view(torch.uint8).numpy().data).digest()

    parameters = [each for each in model.parameters() if each.numel()]
    kinds = {(each.dtype, tuple(each.shape)) for each in parameters}
    for path in paths:
        missing = set(map(digest, parameters))
        for group in groups.candidates(source.groups_of(path)):
            for saved in group.tensors.values():
                dtypes = [dtype for dtype, shape in kinds if shape == saved.shape]
                if dtypes and missing:
                    with naming(path):
                        values = torch.frombuffer(bytearray().join(saved.read()),
                                                  dtype=getattr(torch, saved.dtype))
                    missing -= {digest(values.to(dtype)) for dtype in dtypes}
        if not missing:
            return path
    return None
