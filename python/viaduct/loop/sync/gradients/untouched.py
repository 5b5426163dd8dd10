"""Tells whether the script has used a gradient since its backward pass, without asking the GPU.

A tensor's version misses changes through `.data` and by collectives. So a watched gradient has a
class that sees each use from Python, and reading `p.grad` is a use too. The first use ends the
watch of all.

PyTorch's copy-on-write mark would also show native writes, but on CUDA newer versions would copy
each gradient. A native write that begins in a later step ends the rank before a seal has that step.
To repeat the sums instead, the host would have to wait for the GPU in every step.
"""
from __future__ import annotations

import functools
import weakref
from collections.abc import Iterable
from typing import Any

import torch

from .... import patches
from ....common.tensors import hashes

OWN_USES = 2    # of a storage that no other tensor shares: the tensor's, and that of the question
_watched: dict[int, weakref.ref[torch.Tensor]] = {}
_GRAD: Any = torch.Tensor.grad
Mark = tuple[int, int]


class _Watched(torch.Tensor):
    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        release_all()
        if any(kind not in (cls, torch.Tensor) for kind in types):
            return func(*args, **(kwargs or {}))
        with torch._C.DisableTorchFunctionSubclass():
            return func(*args, **(kwargs or {}))


def _gradient(parameter: torch.Tensor) -> torch.Tensor | None:
    """Does not count as a use."""
    return _GRAD.__get__(parameter)     # type: ignore[no-any-return]


def _hand_out(parameter: torch.Tensor) -> torch.Tensor | None:
    """Its taker may be native code, which the gradient's class does not see."""
    gradient = _gradient(parameter)
    if type(gradient) is _Watched:
        release_all()
    return gradient


_WATCHING_GRAD = property(_hand_out, _GRAD.__set__, _GRAD.__delete__)


def _set_grad(attribute: object) -> None:
    patches.replace("torch.nn.parameter:Parameter.grad", lambda _: attribute)


@functools.cache
def _count_as_plain() -> None:
    patches.replace("torch.utils._foreach_utils:_foreach_supported_types",
                    lambda kinds: [*kinds, _Watched], optional=True)


def watch(parameter: torch.Tensor) -> Mark | None:
    """Its gradient, if it has one. One that shares its memory counts as used at once."""
    gradient = _gradient(parameter)
    if gradient is None:
        return None
    mark = id(gradient), gradient._version
    if type(gradient) is torch.Tensor and gradient.layout == torch.strided and (
            torch._C._storage_Use_Count(gradient.untyped_storage()._cdata) <= OWN_USES):
        if not _watched:
            _count_as_plain()
            _set_grad(_WATCHING_GRAD)
        _watched[id(gradient)] = weakref.ref(gradient, functools.partial(_forget, id(gradient)))
        gradient.__class__ = _Watched
    return mark


def _forget(key: int, _dead: object = None) -> None:
    if _watched.pop(key, None) and not _watched:
        _set_grad(_GRAD)


def _make_plain(gradient: torch.Tensor) -> None:
    gradient.__class__ = torch.Tensor
    _forget(id(gradient))


def release(parameter: torch.Tensor, mark: Mark | None) -> bool:
    """Whether its gradient is as at watch()."""
    gradient = _gradient(parameter)
    if gradient is None or type(gradient) is not _Watched:
        return gradient is None and mark is None
    _make_plain(gradient)
    return (id(gradient), gradient._version) == mark


def release_all() -> None:
    for reference in list(_watched.values()):
        if (gradient := reference()) is not None:
            _make_plain(gradient)


def word_sums(parameters: Iterable[torch.Tensor]) -> torch.Tensor | None:
    """Of their gradients, without a wait for the GPU. Call it outside the watch."""
    found = [hashes.word_sum(each) for each in map(_gradient, parameters) if each is not None]
    return torch.stack(found) if found else None


class Probe:
    """Finds native code that writes to gradients past the watch. It waits for the GPU twice."""

    def __init__(self, parameters: Iterable[torch.Tensor]) -> None:
        self._parameters = list(parameters)
        self._hashes = self._hash()
        self._marks = list(map(watch, self._parameters))

    def _hash(self) -> list[int]:
        return hashes.box_hashes([(p.grad, (0,) * p.dim()) for p in self._parameters
                                  if p.grad is not None])

    def has_hidden_write(self) -> bool | None:
        """Ends the watch. None: they have changed, but Python may have done that."""
        seem_kept = list(map(release, self._parameters, self._marks))
        return self._hash() != self._hashes and (all(seem_kept) or None)
