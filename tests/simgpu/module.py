"""torch.sim, with the names of torch.cuda."""
import contextlib
import threading
import time
from types import SimpleNamespace

import torch

from . import backend, copies, generators, order
from .meter import counts, switches


def _index(device=None):
    index = torch.device(device).index if isinstance(device, (str, torch.device)) else device
    return current_device() if index is None else index


def number(stream):
    return stream.stream_id * backend.DEVICES + stream.device_index


def _poll(clock):
    """Work is never over at the first question, and always at the second."""
    if not order.is_over(clock):
        if all(tick <= _polled.get(stream, 0) for stream, tick in clock.items()):
            order.finish(clock)
        order.merge(_polled, clock)
    return order.is_over(clock)


class Event:
    def __init__(self, enable_timing=False, blocking=False, interprocess=False):
        self._clock, self._is_timed, self._at_s = {}, enable_timing, None
        self._sleeps, self._is_captured = blocking, False

    @order.inside
    def record(self, stream=None):
        on = number(stream or current_stream())
        self._is_captured = order.thread.is_capturing
        order.queue("an event", on, [], [])
        self._clock, self._at_s = dict(order.clocks[on]), time.perf_counter()

    @order.inside
    def wait(self, stream=None):
        order.merge(order.clocks[number(stream or current_stream())], self._clock)

    @order.inside
    def synchronize(self):
        if self._is_captured:
            raise RuntimeError("CUDA error: operation not permitted on an event last recorded in a "
                               "capturing stream")
        counts["spins"] += not (self._sleeps
                                or threading.current_thread() is threading.main_thread())
        order.wait(self._clock)

    @order.inside
    def query(self):
        return _poll(self._clock)

    def elapsed_time(self, end):
        if not all(each._is_timed and each._at_s and order.is_over(each._clock)
                   for each in (self, end)):
            raise RuntimeError("Both events must have enable_timing=True, and be completed")
        return (end._at_s - self._at_s) * 1000


class Stream(torch.Stream):
    def __new__(cls, device=None, priority=0, **known):
        if known:
            return super().__new__(cls, **known)
        if not switches.streams:
            raise RuntimeError("CUDA error: out of memory")
        return super().__new__(cls, torch.device("sim", _index(device)))

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event):
        event.wait(self)

    def wait_stream(self, other):
        self.wait_event(other.record_event())

    def synchronize(self):
        self.record_event().synchronize()

    @order.inside
    def query(self):
        return _poll(order.clocks[number(self)])


def _known(which):
    return Stream(stream_id=which // backend.DEVICES, device_index=which % backend.DEVICES,
                  device_type=int(torch._C._autograd.DeviceType.PrivateUse1))


def current_stream(device=None):
    return _known(backend.current_stream(_index(device)))


def default_stream(device=None):
    return _known(_index(device))


@contextlib.contextmanager
def stream(chosen):
    chosen = chosen or current_stream()
    before = current_stream(chosen.device)
    order.contexts.add(current_device())        # torch.cuda sets that device again at the end
    with device(chosen.device):
        set_stream(chosen)
        try:
            yield
        finally:
            set_stream(before)


@contextlib.contextmanager
def device(chosen):
    before = current_device()
    set_device(chosen)
    try:
        yield
    finally:
        torch._C._accelerator_setDeviceIndex(before)


@contextlib.contextmanager
def graph():
    """Has the rules of a capture, but runs the work at once."""
    order.thread.is_capturing = True
    try:
        yield
    finally:
        order.thread.is_capturing = False


def opened():
    return order.contexts | {at for at, size_bytes in enumerate(backend.peak_bytes) if size_bytes}


def set_device(device):
    order.contexts.add(_index(device))
    torch._C._accelerator_setDeviceIndex(_index(device))


def synchronize(device=None):
    order.contexts.add(_index(device))
    torch._C._accelerator_synchronizeDevice(_index(device))
    order.inside(lambda: None)()        # raises the races that the wait has found


def _lazy_init():
    """PyTorch calls it before the first tensor of the device."""
    _state.is_initialized = True


def is_initialized():
    return _state.is_initialized


def is_available():
    return True


def is_bf16_supported():
    _lazy_init()
    return True


def _is_in_bad_fork():
    return False


def is_current_stream_capturing():
    return order.thread.is_capturing


def device_count():
    return backend.DEVICES


def get_device_name(device=None):
    return "Simulated GPU"


def get_amp_supported_dtype():
    return [torch.bfloat16, torch.float16]


def cudart():
    return SimpleNamespace(cudaHostRegister=copies.register, cudaHostUnregister=copies.unregister)


def manual_seed(seed):
    generators.states[current_device()] = generators.STATE.pack(seed % 2**64, 0)


def manual_seed_all(seed):
    generators.states[:] = [generators.STATE.pack(seed % 2**64, 0)] * backend.DEVICES


def get_rng_state(device=None):
    return torch.tensor(list(generators.states[_index(device)]), dtype=torch.uint8, device="cpu")


def set_rng_state(new_state, device=None):
    if not new_state.is_cpu or new_state.nbytes != generators.STATE.size:
        raise RuntimeError("RNG state must be a torch.ByteTensor of 16 bytes")
    generators.states[_index(device)] = bytes(new_state.tolist())


def memory_allocated(device=None):
    return backend.used_bytes[_index(device)]


def max_memory_allocated(device=None):
    return backend.peak_bytes[_index(device)]


def reset_peak_memory_stats(device=None):
    backend.peak_bytes[_index(device)] = memory_allocated(device)


def mem_get_info(device=None):
    return switches.memory_bytes - memory_allocated(device), switches.memory_bytes


def empty_cache():
    """Freed memory is free at once here."""


_polled, _state = {}, SimpleNamespace(is_initialized=False)
current_device, set_stream = backend.current_device, torch._C._accelerator_setStream
memory_reserved, max_memory_reserved = memory_allocated, max_memory_allocated
