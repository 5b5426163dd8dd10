"""The program's tensors: how a group's thread reads and writes them. Not run on a GPU."""
from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, Callable

import torch

from ...common.tensors import devices
from .. import channel
from .parcels import as_bytes, as_type, joined

PINNED_BYTES_MAX = 256 << 20     # of one tensor: PyTorch never gives pinned memory back
Span = tuple[int, int]


def refuse_capture(device: torch.device) -> None:
    """Raises inside a CUDA graph, whose replays would leave out all that the host does."""
    if devices.is_gpu(device) and getattr(devices.module_of(device),
                                          "is_current_stream_capturing", bool)():
        raise RuntimeError("viaduct: a CUDA graph cannot capture a call of a group over several "
                           "sites. Make the call outside the graph, or turn CUDA graphs off, as "
                           'with torch.compile(mode="default")')


def plain(tensor: torch.Tensor) -> torch.Tensor:
    """The same memory. As with PyTorch's own collectives, autograd does not see it change."""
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
    """The addresses that they cover."""
    def span(tensor: torch.Tensor) -> Span:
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
    """Their elements in one row. Without `copy`, that may be their own memory."""
    row = joined([each.resolve_conj().resolve_neg().contiguous().view(-1) for each in tensors])
    return row.clone() if len(tensors) == 1 and (copy or row.is_inference()) else row


def host_like(row: torch.Tensor) -> torch.Tensor:
    if row.is_cpu or row.nbytes > PINNED_BYTES_MAX:
        return torch.empty_like(row, device="cpu")
    return devices.pinned_like(row)


def on_host(row: torch.Tensor) -> torch.Tensor:
    return row if row.is_cpu else host_like(row).copy_(row)


def read(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    return as_bytes(on_host(flat(tensors)))


def write(tensors: Sequence[torch.Tensor], data: torch.Tensor, sender: str) -> None:
    """Fills them one after the other."""
    sizes = [each.nbytes for each in tensors]
    if data.numel() != sum(sizes):
        raise RuntimeError(f"viaduct: the calls do not match: {sender} sent {data.numel()} bytes "
                           f"for a tensor of {sum(sizes)}")
    for tensor, part in zip(tensors, data.split(sizes)):
        if part.data_ptr() != tensor.data_ptr():
            with torch.inference_mode():        # the tensor may have been made in that mode
                tensor.copy_(as_type(part, tensor.dtype).view(tensor.shape))


def _own_stream(device: torch.device, purpose: str) -> Any:
    """One for all calls. PyTorch has 32 and hands them out in turn, so a later one is NCCL's."""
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


def wait_elsewhere(work: Any, device: torch.device) -> Callable[[], None]:
    """Returns the wait for that call of NCCL, for another thread. The caller's kernels go on.

    Without a call, it is the wait for the kernels that this thread has queued so far.
    """
    if not devices.is_gpu(device):
        if work:
            work.wait()
        return lambda: None
    module = devices.module_of(device)
    if not work:
        return _wait_for(module.current_stream(device))
    stream = _own_stream(device, "site sums")
    # At its end, stream() alone would open the current GPU, which may be another rank's.
    with module.device(device), module.stream(stream):
        work.wait()
    return _wait_for(stream)


def after_caller(tensors: Iterable[torch.Tensor]) -> AbstractContextManager[None]:
    """For another thread: its copies follow the kernels that this thread has queued so far."""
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
