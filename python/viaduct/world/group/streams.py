"""The order of calls on a device, which programs for NCCL rely on. Not run on a GPU.

Such a program may wait only for its last call, or only synchronize the device. Whoever has taken
a call's future waits for that, so other calls may pass it: a small sum passes DDP's buckets.
"""
from __future__ import annotations

import itertools
import threading
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

import torch

from ... import patches
from ...common.tensors.devices import module_of
from . import callbacks

if TYPE_CHECKING:
    from .work import Work


class Position(NamedTuple):
    stream: object
    number: int


_numbers, _thread = itertools.count(), threading.local()
_queued: dict[Work, Position] = {}      # a call that has failed stays until the program has heard


def enter(work: Work, stream: object) -> None:
    """Not in a callback, which holds a thread that earlier calls may need."""
    if callbacks.running() is None:
        work.position = _queued[work] = Position(stream, next(_numbers))


def leave(work: Work) -> None:
    _queued.pop(work, None)


def before(position: Position | None) -> list[Work]:
    return [work for work, at in _queued.copy().items()
            if at.stream is position.stream and at.number < position.number] if position else []


def _synchronize(original: Callable[..., Any], *arguments: Any) -> Any:
    if callbacks.running() is None and not getattr(_thread, "passes", False):
        for work in _queued.copy():
            work.wait()
    return original(*arguments)


def await_kernels(device: torch.device) -> None:
    """Without the open calls, which may wait for a rank that waits for the caller."""
    _thread.passes = True
    try:
        module_of(device).synchronize(device)
    finally:
        _thread.passes = False


def install() -> None:
    if hasattr(torch._C, "_cuda_synchronize"):
        patches.wrap("torch._C:_cuda_synchronize", _synchronize)
    if hasattr(torch._C, "_accelerator_synchronizeDevice"):
        patches.wrap("torch._C:_accelerator_synchronizeDevice", _synchronize)
