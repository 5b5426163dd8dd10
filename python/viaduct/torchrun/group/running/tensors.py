"""The program's tensors: how a group's thread reads and writes them. Not run on a GPU."""
from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from typing import Any, Callable

import torch

from ....common.tensors import devices
from ... import channel
from ..transport.parcels import as_bytes, as_type, joined

PINNED_BYTES_MAX = 256 << 20     # of one tensor: PyTorch never gives pinned memory back
Span = tuple[int, int]


def refuse_capture(device: torch.device) -> None:
    """Raises inside a CUDA graph, whose replays would leave out all that the host does."""
    if devices.is_gpu(device) and getattr(devices.module_of(device),
                                          "is_current_stream_capturing", bool)():
        text = "a CUDA graph cannot capture a call of a group over several sites. " + (
            "torchtitan captures graphs by default: set `config.training.disable_cuda_graphs = "
            "True` in its recipe" if "torchtitan" in sys.modules else
            "Make the call outside the graph, or turn CUDA graphs off, as with "
            'torch.compile(mode="default")')
        # The failed capture raises errors of its own, which would hide this one.
        with suppress(channel.Refused):
            channel.ask("recurs", text=text)
        raise RuntimeError(f"viaduct: {text}")


def plain(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the same memory as a plain tensor. As in PyTorch's calls, autograd sees no change."""
    refuse_capture(tensor.device)
    if hasattr(tensor, "trigger_wait"):     # the result of a functional collective
        tensor = tensor.trigger_wait()
    if tensor.layout != torch.strided or (tensor.numel() and not tensor.data_ptr()):
        raise RuntimeError(f"viaduct: this collective needs a dense tensor with memory of its own, "
                           f"not a {type(tensor).__name__} with the layout {tensor.layout}")
    return tensor.data


def is_on_device(tensor: torch.Tensor) -> bool:
    return not tensor.is_cpu


def spans(tensors: Iterable[torch.Tensor]) -> list[Span]:
    """Returns the ranges of addresses that the tensors cover."""
    def span(tensor: torch.Tensor) -> Span:
        if tensor.is_contiguous():
            return tensor.data_ptr(), tensor.data_ptr() + tensor.nbytes
        last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride()))
        return tensor.data_ptr(), tensor.data_ptr() + (last + 1) * tensor.element_size()
    return [span(tensor) for tensor in tensors if not tensor.is_sparse and tensor.numel()]


def overlap(these: Sequence[Span], those: Sequence[Span]) -> bool:
    return any(low < end and begin < high for low, high in these for begin, end in those)


def is_flat(tensors: Sequence[torch.Tensor]) -> bool:
    """Returns whether flat() needs no copy."""
    first = tensors[0]
    return len(tensors) == 1 and first.is_contiguous() and not (
        first.is_inference() or first.is_conj() or first.is_neg())


def flat(tensors: Sequence[torch.Tensor], copy: bool = False) -> torch.Tensor:
    """Returns the tensors' elements in one row. Without `copy`, that may be their own memory."""
    if not copy and tensors[0].dim() == 1 and is_flat(tensors):
        return tensors[0]
    row = joined([each.resolve_conj().resolve_neg().contiguous().view(-1) for each in tensors])
    return row.clone() if len(tensors) == 1 and (copy or row.is_inference()) else row


def host_like(row: torch.Tensor, elements: int | None = None) -> torch.Tensor:
    """Returns an empty tensor on the host, of the same shape or with so many elements."""
    shape = row.shape if elements is None else (elements,)
    if row.is_cpu or math.prod(shape) * row.element_size() > PINNED_BYTES_MAX:
        return devices.empty(shape, row.dtype)
    return devices.pinned_like(devices.empty((), row.dtype).expand(shape))


def _await_copies(one: torch.Tensor, other: torch.Tensor) -> None:
    """Waits if copies between those two cross between host and GPU. A blocking copy would spin."""
    if one.is_cpu != other.is_cpu:
        device = (other if one.is_cpu else one).device
        _wait_for(devices.module_of(device).current_stream(device))()


def copy(target: torch.Tensor, source: torch.Tensor) -> torch.Tensor:
    if target is not source and target.numel():
        _await_copies(target.copy_(source, non_blocking=True), source)
    return target


def on_host(row: torch.Tensor, room: torch.Tensor | None = None) -> torch.Tensor:
    return row if row.is_cpu else copy(host_like(row) if room is None else room, row)


def check_size(sent_bytes: int, size_bytes: int, sender: str) -> None:
    if sent_bytes != size_bytes:
        raise RuntimeError(f"viaduct: the calls do not match: {sender} sent {sent_bytes} bytes "
                           f"for a tensor of {size_bytes}")


def read(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    return as_bytes(on_host(flat(tensors)))


def write(tensors: Sequence[torch.Tensor], data: torch.Tensor, sender: str) -> None:
    """Fills the tensors from `data`, one after the other."""
    sizes = [each.nbytes for each in tensors]
    check_size(data.numel(), sum(sizes), sender)
    for tensor, part in zip(tensors, data.split(sizes) if len(sizes) > 1 else [data]):
        if part.data_ptr() != tensor.data_ptr():
            with torch.inference_mode():        # the tensor may have been made in that mode
                tensor.copy_(as_type(part, tensor.dtype).view(tensor.shape), non_blocking=True)
    _await_copies(tensors[0], data)


def _own_stream(device: torch.device, purpose: str) -> Any:
    """Returns the one stream for all calls with that purpose.

    PyTorch has 32 and hands them out in turn, so a later one is NCCL's.
    """
    return devices.side_stream(device, purpose) or devices.module_of(device).current_stream(device)


def _wait_for(stream: Any) -> Callable[[], None]:
    """Returns a wait for its work so far. The wait sleeps; CUDA's usual ones keep a core busy."""
    event = devices.module_of(stream.device).Event(blocking=True)
    wait: Callable[[], None] = stream.record_event(event).synchronize
    return wait


def await_streams(gpu_type: str, indices: Sequence[int]) -> None:
    """Waits for the current streams of those GPUs, or of all, but opens no GPU for that."""
    module = getattr(torch, gpu_type)
    if not module.is_initialized():
        return
    is_open = getattr(torch._C, f"_{gpu_type}_hasPrimaryContext",
                      lambda index: index == module.current_device())
    for index in filter(is_open, indices or range(module.device_count())):
        refuse_capture(torch.device(gpu_type, index))
        _wait_for(module.current_stream(index))()


def kept_for_stream(tensor: torch.Tensor) -> torch.Tensor:
    """Keeps its memory from other use until the current stream is done with it."""
    if devices.is_gpu(tensor.device):
        tensor.record_stream(devices.module_of(tensor.device).current_stream(tensor.device))
    return tensor


@contextmanager
def behind(works: Iterable[Any], device: torch.device, purpose: str) -> Iterator[None]:
    """Runs a block on that purpose's stream, which waits for these works."""
    with ExitStack() as stack:
        if devices.is_gpu(device):
            # At its end, stream() alone would open the current GPU, which may be another rank's.
            stack.enter_context(devices.module_of(device).device(device))
            stack.enter_context(devices.module_of(device).stream(_own_stream(device, purpose)))
        for work in works:
            work.wait()
        yield


@contextmanager
def on_stream(purpose: str, tensors: Sequence[torch.Tensor]) -> Iterator[None]:
    """Queues a block's work on these tensors beside the caller's later kernels."""
    with behind([Queued(tensors[0].device)], tensors[0].device, purpose):
        for each in tensors:
            kept_for_stream(each)
        yield


class Queued:
    """Stands for the kernels that the current stream has so far, as a work of NCCL does."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._event = self._stream().record_event() if devices.is_gpu(device) else None

    def _stream(self) -> Any:
        return devices.module_of(self._device).current_stream(self._device)

    def wait(self) -> None:
        if self._event is not None:
            refuse_capture(self._device)
            self._stream().wait_event(self._event)

    def is_completed(self) -> bool:
        return self._event is None or bool(self._event.query())


def wait_elsewhere(works: Sequence[Any], device: torch.device) -> Callable[[], None]:
    """Returns the wait for those calls of NCCL, for another thread. The caller's kernels go on.

    Without a call, it is the wait for the kernels that this thread has queued so far.
    """
    with behind(works, device, "site sums") if works else nullcontext():
        if not devices.is_gpu(device):
            return lambda: None
        return _wait_for(devices.module_of(device).current_stream(device))


def after_caller(tensors: Iterable[torch.Tensor]) -> AbstractContextManager[None]:
    """Returns a context for another thread, whose copies follow this thread's kernels so far."""
    device = next((tensor.device for tensor in tensors if not tensor.is_cpu), None)
    if device is None:
        return nullcontext()
    module = devices.module_of(device)
    await_queued = _wait_for(module.current_stream(device))

    @contextmanager
    def on_own_stream() -> Iterator[None]:
        module.set_device(device)
        await_queued()
        stream = _own_stream(device, "group")
        with module.stream(stream):
            yield
        _wait_for(stream)()
        for text in devices.fallbacks:
            channel.notice("gpu_fallback", text)
    return on_own_stream()
