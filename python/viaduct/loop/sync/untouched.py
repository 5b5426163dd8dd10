"""Tells whether the script has used a gradient since its backward pass, without asking the GPU.

A tensor's version misses changes through `.data` and by collectives. So a watched gradient has a
class that sees each use from Python. The first use makes all of them plain tensors again.
"""
from __future__ import annotations

import functools
import weakref
from collections.abc import Iterable
from typing import Any

import torch

from ... import patches
from ..tensors import hashes

OWN_USES = 2    # of a storage that no other tensor shares: the tensor's, and that of the question
_watched: dict[int, weakref.ref[torch.Tensor]] = {}
Mark = tuple[int, int]


class _Watched(torch.Tensor):
    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        release_all()
        if any(kind not in (cls, torch.Tensor) for kind in types):
            return func(*args, **(kwargs or {}))
        with torch._C.DisableTorchFunctionSubclass():
            return func(*args, **(kwargs or {}))


@functools.cache
def _count_as_plain() -> None:
    patches.replace("torch.utils._foreach_utils:_foreach_supported_types",
                    lambda kinds: [*kinds, _Watched], optional=True)


def watch(gradient: torch.Tensor) -> Mark:
    """One that shares its memory counts as used at once."""
    mark = id(gradient), gradient._version
    if type(gradient) is torch.Tensor and gradient.layout == torch.strided and (
            torch._C._storage_Use_Count(gradient.untyped_storage()._cdata) <= OWN_USES):
        _count_as_plain()
        _watched[id(gradient)] = weakref.ref(gradient)
        gradient.__class__ = _Watched
    return mark


def release(gradient: torch.Tensor | None, mark: Mark | None) -> bool:
    """Whether it is as at watch(). No mark: there was no gradient."""
    if gradient is None or type(gradient) is not _Watched:
        return gradient is None and mark is None
    _watched.pop(id(gradient), None)
    gradient.__class__ = torch.Tensor       # type: ignore[assignment]
    return (id(gradient), gradient._version) == mark


def release_all() -> None:
    while _watched:
        release(_watched.popitem()[1](), None)


class Probe:
    """Finds native code that writes to gradients past the watch. It waits for the GPU twice."""

    def __init__(self, gradients: Iterable[torch.Tensor | None]) -> None:
        self._gradients = [each for each in gradients if each is not None]
        self._hashes = self._hash()
        self._marks = list(map(watch, self._gradients))

    def _hash(self) -> list[int]:
        return hashes.box_hashes([(each, (0,) * each.dim()) for each in self._gradients])

    def has_hidden_write(self) -> bool:
        """Ends the watch."""
        seem_kept = list(map(release, self._gradients, self._marks))
        return all(seem_kept) and self._hash() != self._hashes
