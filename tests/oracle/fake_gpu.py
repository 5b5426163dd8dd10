"""Lets python/viaduct/gpu.py take tensors on the CPU for those of a GPU."""
import ctypes as c
import functools
import os

import torch

from viaduct import gpu, library


class Gpu(gpu.Gpu):
    TYPE = "cpu"
    free, native = 2**33, 0       # less than the fake driver has

    def __init__(self, device):
        self.device, self.name = device, "cuda:0"

    def stream(self):
        return self.native

    def capturing(self):
        return False

    def free_bytes(self):
        return self.free


def without_driver():
    """For the servers of pytorch_servers.py."""
    gpu.Gpu, library.check_device = Gpu, lambda _name: ""


class Mirror:
    """Memory of the fake driver with the exact size of a tensor. The host cannot read it."""

    def __init__(self, call, count):
        self.pointer, self.size = c.c_void_p(), c.c_size_t(4 * count)
        call("cuMemAlloc_v2", c.byref(self.pointer), self.size)

    def data_ptr(self):
        return self.pointer.value


def with_driver():
    """For real runs: libviaduct gets pointers and a stream of the fake driver. A gradient is valid
    only at its place in that stream: it arrives late, and NaNs follow it."""
    torch.cuda.is_available()       # PyTorch must look for a driver before the fake is loaded
    driver = c.CDLL(os.environ["VIADUCT_CUDA_LIBRARIES"] + "/libcuda.so.1")
    device, context, stream = c.c_int(), c.c_void_p(), c.c_void_p()
    mirrors, queued = {}, []
    fetch = library.Rank.fetch

    def call(name, *arguments):
        assert getattr(driver, name)(*arguments) == 0, name

    def mirror(flat):
        if len(flat) not in mirrors:
            mirrors[len(flat)] = Mirror(call, len(flat))
        return mirrors[len(flat)]

    def fetch_mirrored(rank, first, count, flat, on):
        if on is None:
            return fetch(rank, first, count, flat, on)
        m = mirror(flat)
        fetch(rank, first, count, m, on)
        call("cuMemcpyDtoHAsync_v2", c.c_void_p(flat.data_ptr()), m.pointer, m.size, stream)
        queued.clear()      # a copy to pageable memory waits for the stream

    def put_mirrored(rank, put, lane, first, count, flat, on):
        if on is None:
            return put(rank, lane, first, count, flat, on)
        m = mirror(flat)
        queued.append(flat.clone())
        call("cuMemcpyHtoDAsync_v2", m.pointer, c.c_void_p(queued[-1].data_ptr()), m.size, stream)
        put(rank, lane, first, count, m, on)
        call("cuMemsetD8Async", m.pointer, 0xff, m.size, stream)

    call("cuInit", 0)
    call("cuDeviceGet", c.byref(device), 0)
    call("cuDevicePrimaryCtxRetain", c.byref(context), device)
    call("cuCtxPushCurrent_v2", context)
    call("cuStreamCreate", c.byref(stream), 1)
    gpu.Gpu, Gpu.native = Gpu, stream.value
    library.Rank.fetch = fetch_mirrored
    library.Rank.put = functools.partialmethod(put_mirrored, library.Rank.put)
    library.Rank.draft = functools.partialmethod(put_mirrored, library.Rank.draft)
