"""Copies, and the registration of host memory."""
import torch

from . import backend, memory, order
from .meter import count, counts, switches

STAGED_BYTES = 1 << 16      # the driver takes so much pageable memory without a wait
INVALID_VALUE, ALREADY_REGISTERED, NOT_REGISTERED = 1, 712, 713


@order.inside
def copy(source, target, non_blocking=False):
    if target.numel():
        if source.is_cpu or target.is_cpu:
            _with_host(source, target, non_blocking)
        else:
            _on_devices(source, target)
    return target


def _fill(target, source):
    if memory.is_hollow(target):
        return
    if not memory.is_hollow(source):
        memory.twin(target).copy_(memory.twin(source))
    elif target.nbytes <= switches.stored_bytes:
        memory.twin(target).zero_()


def _on_devices(source, target):
    stream, other = (backend.current_stream(each.get_device()) for each in (source, target))
    count(stream, kernels=1, kernel_bytes=source.nbytes + target.nbytes, **{"op:copy_": 1})
    order.merge(order.clocks[stream], order.clocks[other])
    order.need(stream, order.queue("copy_", stream, [source], [target]))
    order.merge(order.clocks[other], order.clocks[stream])
    _fill(target, source)


def _with_host(source, target, non_blocking):
    host, device = (source, target) if source.is_cpu else (target, source)
    stream, span = backend.current_stream(device.get_device()), memory.span(host)
    is_plain = host.shape == device.shape and not span.layout and (
        host.stride() == device.stride() or host.is_contiguous() and device.is_contiguous())
    # Else PyTorch goes through a pageable temporary. A blocking copy converts on the host.
    is_direct = (is_plain or host.is_contiguous() and host.numel() == device.numel()) and (
        non_blocking or host.dtype == device.dtype)
    end = backend.pinned_end(span.low, 1) if is_direct else 0
    if 0 < end < span.high:
        raise RuntimeError("CUDA error: invalid argument (the copy leaves its pinned range)")
    if not (is_plain or device.is_contiguous()) or (non_blocking and host.dtype != device.dtype):
        count(stream, kernels=1, kernel_bytes=source.nbytes + target.nbytes, **{"op:copy_": 1})
    way = "to_host" if target.is_cpu else "to_device"
    size_bytes = target.numel() * (host if non_blocking else device).element_size()
    count(stream, copies=1, **{f"{way}_{'pinned' if end else 'pageable'}_bytes": size_bytes})
    spans = order.queue(f"a copy {way}", stream, [source], [target])
    if not non_blocking or (target.is_cpu and not end):
        order.wait(order.clocks[stream])
        _fill(target, source)
    elif not end or memory.is_hollow(device):
        counts["waits"] += not end and size_bytes > STAGED_BYTES
        order.need(stream, spans)
        _fill(target, source)
    else:
        (_late_to_host if target.is_cpu else _late_to_device)(
            stream, spans, memory.twin(source).detach(), memory.twin(target).detach())


def _late_to_host(stream, spans, source, target):
    """In two parts, so that a later kernel on the source does not deliver the bytes."""
    under_way = torch.empty_like(source)
    between = memory.span(under_way)
    order.later(stream, [spans[0], between], lambda: under_way.copy_(source))
    order.later(stream, [between, spans[1]], lambda: _write(target, under_way))


def _write(target, source):
    with torch.inference_mode():
        target.copy_(source)


def _late_to_device(stream, spans, source, target):
    order.need(stream, spans[:1])
    given = memory.content(source)

    def check():
        if not torch.equal(given, memory.content(source)):
            order.race("the host changed the pinned source of a copy that it had not waited for")
    order.later(stream, spans, lambda: target.copy_(source))
    order.later(stream, spans[:1], check)


def _fail(code):
    order.thread.error = code
    return code


@order.inside
def register(address, size_bytes, _flags):
    if not switches.pinning or not address or size_bytes <= 0:
        return _fail(INVALID_VALUE)
    if backend.pinned_end(address, size_bytes):
        return _fail(ALREADY_REGISTERED)
    backend.pin(address, size_bytes)
    counts["registered_bytes"] += size_bytes
    return 0


@order.inside
def unregister(address):
    span = memory.Span(address, backend.pinned_end(address, 1))
    if not backend.unpin(address):
        return _fail(NOT_REGISTERED)
    for work in [work for work in order.late if any(map(span.meets, work.spans))]:
        order.race("host memory was unregistered under a copy that the host had not waited for")
        order.finish(work.clock)
    return 0
