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
    """Not for the parts of a call."""
    return (torch._C._autograd._profiler_type() == torch._C._profiler.ActiveProfilerType.KINETO
            and not getattr(_thread, "is_in_call", False))


def _tensors(value: object) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, (list, tuple)):
        for each in value:
            yield from _tensors(each)


def record(title: str, inputs: object, start: Callable[[], Work]) -> Work:
    """The event lasts until the call has ended."""
    ended: Any = torch.futures.Future()
    torch.ops.profiler._call_end_callbacks_on_jit_fut._RecordFunction(
        _autograd._record_function_with_args_enter(title, *_tensors(inputs)), ended)

    def end() -> None:
        if _autograd.profiler._is_profiler_enabled:     # else the event is gone
            ended.set_result(None)
    _thread.is_in_call = True
    try:
        work = start()
    finally:
        _thread.is_in_call = False
    if not work.before_end(end):
        other = threading.Thread(target=end)        # that is how the profiler knows it is async
        other.start()
        other.join()
    return work
