"""The host memory behind the device's addresses."""
import ctypes
from typing import NamedTuple

import torch

from .meter import switches

GARBAGE = 0xFF      # NaN in each floating type
CPU = torch.device("cpu")
blocks = {}         # by address


class Block:
    """One allocation. A hollow one has no storage."""

    def __init__(self, address, size_bytes, stream):
        self.address, self.size_bytes, self.stream = address, size_bytes, stream
        self.storage = None
        if size_bytes <= switches.stored_bytes:
            self.storage = torch.UntypedStorage(size_bytes)
            ctypes.memset(self.storage.data_ptr(), GARBAGE, size_bytes)
        self.uses = {}          # stream: {(Span, writes): (tick, name)}, the newest last
        self.kept_for = set()   # the streams of record_stream


class Span(NamedTuple):
    low: int
    high: int
    layout: tuple = ()      # sizes and strides in bytes, if it has gaps

    def meets(self, other):
        return self.low < other.high and other.low < self.high

    def shares_bytes(self, other):
        if not self.meets(other) or not (self.layout or other.layout):
            return self.meets(other)
        low = min(self.low, other.low)
        marks = torch.zeros(max(self.high, other.high) - low, dtype=torch.bool, device=CPU)
        one, two = (marks.as_strided(*(each.layout or ((each.high - each.low,), (1,))),
                                     each.low - low) for each in (self, other))
        one.fill_(True)
        return bool(two.any())


def span(tensor):
    low, width = tensor.data_ptr(), tensor.element_size()
    if tensor.is_contiguous():
        return Span(low, low + tensor.nbytes)
    strides = [stride * width for stride in tensor.stride()]
    reach = sum((size - 1) * stride for size, stride in zip(tensor.shape, strides)) + width
    return Span(low, low + reach,
                () if reach == tensor.nbytes else ((*tensor.shape, width), (*strides, 1)))


def block_of(tensor):
    address = tensor.untyped_storage().data_ptr()
    if not address:
        raise RuntimeError("CUDA error: an illegal memory access was encountered")
    return blocks[address]


def is_hollow(tensor):
    return not tensor.is_cpu and tensor.numel() > 0 and block_of(tensor).storage is None


def twin(tensor):
    """A host tensor with the same bytes."""
    if tensor.is_cpu:
        return tensor
    if not tensor.numel():
        return torch.empty(tensor.shape, dtype=tensor.dtype, device=CPU)
    if torch.is_inference_mode_enabled():
        with torch.inference_mode(False):
            return twin(tensor)
    made = torch.empty(0, dtype=tensor.dtype, device=CPU).set_(
        block_of(tensor).storage, tensor.storage_offset(), tensor.shape, tensor.stride())
    made = made.conj() if tensor.is_conj() else made
    return made._neg_view() if tensor.is_neg() else made


def content(host_tensor):
    return host_tensor.clone(memory_format=torch.contiguous_format).view(-1).view(torch.uint8)
