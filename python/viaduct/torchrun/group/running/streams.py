"""The order of calls on a device, which programs for NCCL rely on. Not run on a GPU.

Such a program may wait only for its last call, or only synchronize the device. Whoever has taken
a call's future waits for that, so other calls may pass it: a small sum passes DDP's buckets.

The capture of a CUDA graph waits for all calls. A call's thread uses the device, and each callback
of its future takes one of PyTorch's 32 streams, which may be the capturing one.
"""
from __future__ import annotations

import itertools
import threading
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

import torch

from .... import patches
from ....common.tensors.devices import module_of
from . import callbacks

if TYPE_CHECKING:
    from .work import Latch, Work


class Position(NamedTuple):
    stream: object
    number: int


_numbers, _thread = itertools.count(), threading.local()
_queued: dict[Work, Position] = {}      # a call that has failed stays until the program has heard
promised: dict[Work, Latch] = {}        # calls on a device, until their futures' callbacks have run


def enter(work: Work, stream: object) -> None:
    """Queues a call, except in a callback, which holds a thread that earlier calls may need."""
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


def _begin_capture(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    while callbacks.running() is None and (_queued or promised):    # a callback may add calls
        for work in _queued.copy():
            work.wait()
        for work, called_back in promised.copy().items():
            work.wait()
            called_back.wait()
    return original(*arguments, **keywords)


def await_kernels(device: torch.device) -> None:
    """Waits for a device, but not for open calls: their peer may be waiting for the caller."""
    _thread.passes = True
    try:
        module_of(device).synchronize(device)
    finally:
        _thread.passes = False


def install() -> None:
    patches.wrap("torch.cuda.graphs:CUDAGraph.capture_begin", _begin_capture)
    patches.wrap("torch.accelerator.graphs:Graph.capture_begin", _begin_capture)
    if hasattr(torch._C, "_cuda_synchronize"):
        patches.wrap("torch._C:_cuda_synchronize", _synchronize)
    if hasattr(torch._C, "_accelerator_synchronizeDevice"):
        patches.wrap("torch._C:_accelerator_synchronizeDevice", _synchronize)
