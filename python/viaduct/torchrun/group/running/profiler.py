"""Shows each call in PyTorch's profiler, under the name that gloo gives it."""
from __future__ import annotations

import threading
from collections.abc import Iterator
from typing import Any, Callable

import torch

from .work import Work

_autograd: Any = torch.autograd
_thread = threading.local()


def is_recording() -> bool:
    """Returns whether the profiler records a call now. It leaves out the parts of a call."""
    return (torch._C._autograd._profiler_type() == torch._C._profiler.ActiveProfilerType.KINETO
            and not getattr(_thread, "is_in_call", False))


def _tensors(value: object) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, (list, tuple)):
        for each in value:
            yield from _tensors(each)


def record(title: str, inputs: object, start: Callable[[], Work]) -> Work:
    """Starts a call, and records it as an event of the profiler.

    The event ends at once: the profiler may free it while the call is still open.
    """
    ended: Any = torch.futures.Future()
    torch.ops.profiler._call_end_callbacks_on_jit_fut._RecordFunction(
        _autograd._record_function_with_args_enter(title, *_tensors(inputs)), ended)
    _thread.is_in_call = True
    try:
        return start()
    finally:
        _thread.is_in_call = False
        other = threading.Thread(target=ended.set_result, args=(None,))     # so it counts as async
        other.start()
        other.join()
