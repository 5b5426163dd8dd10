"""A tensor that is still in its file, and its way into a safetensors file."""
from __future__ import annotations

import dataclasses
import hashlib
import io
import math
import zlib
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Callable

from .... import safetensors_header
from .pickles import Name, Window

BLOCK_BYTES = 8 << 20
# By PyTorch's names.
WIDTHS = {"float64": 8, "float32": 4, "float16": 2, "bfloat16": 2, "int64": 8, "int32": 4,
          "int16": 2, "int8": 1, "uint8": 1, "bool": 1, "complex64": 8, "float8_e4m3fn": 1,
          "float8_e5m2": 1, "uint64": 8, "uint32": 4, "uint16": 2, "float8_e4m3fnuz": 1,
          "float8_e5m2fnuz": 1, "float8_e8m0fnu": 1}


@dataclasses.dataclass(frozen=True)
class Tensor:
    dtype: str
    shape: tuple[int, ...]
    read: Callable[[], Iterable[bytes]]     # row by row, in blocks
    problem: str = ""                       # why it cannot be read; completes "the tensor"

    @property
    def size_bytes(self) -> int:
        return math.prod(self.shape) * WIDTHS[self.dtype]

    @property
    def is_float(self) -> bool:
        return "float" in self.dtype or "complex" in self.dtype

    def digest(self) -> tuple[str, tuple[int, ...], bytes]:
        digest = hashlib.sha256()
        for block in self.read():
            digest.update(block)
        return self.dtype, self.shape, digest.digest()


def unreadable(problem: str) -> Tensor:
    """Returns a stand-in that counts as a matrix, so that its model is found, and then refused."""
    return Tensor("float32", (0, 0), tuple, problem)


def numbers(value: object) -> tuple[int, ...]:
    if (not isinstance(value, (tuple, list)) or len(value) > safetensors_header.MAX_DIMS
            or any(type(each) is not int or not 0 <= each < 1 << 62 for each in value)):
        raise ValueError("a tensor's shape is out of range")
    return tuple(value)


def dtype_of(name: object) -> str:
    return name.dotted.removeprefix("torch.") if isinstance(name, Name) else "unknown"


def as_array(data: bytes, dtype: str) -> Any:
    import numpy
    return numpy.frombuffer(data, f"u{WIDTHS[dtype]}")


def blocks(data: Window) -> Iterator[bytes]:
    for at in range(0, data.size_bytes, BLOCK_BYTES):
        yield data.part(at, min(BLOCK_BYTES, data.size_bytes - at)).read()


class Storage:
    """The data of tensors. crc: 0 if there is none, as after `set_crc32_options(False)`."""

    def __init__(self, data: Window, crc: int = 0, name: str = "") -> None:
        self.data, self._crc, self._name = data, crc, name

    def _whole(self) -> Iterator[bytes]:
        crc = 0
        for block in blocks(self.data):
            crc = zlib.crc32(block, crc) if self._crc else 0
            yield block
        if crc != self._crc:
            raise ValueError(f"it is damaged, for {self._name} in its archive has a wrong CRC")
        self._crc = 0       # many tensors may share one storage

    def verify(self) -> None:
        for _ in self._whole() if self._crc else ():
            pass

    def read(self, part: Window) -> Iterator[bytes]:
        if part.size_bytes == self.data.size_bytes:
            return self._whole()
        self.verify()
        return blocks(part)


def view(storage: Storage, dtype: str, offset: int, shape: tuple[int, ...],
         strides: tuple[int, ...]) -> Tensor:
    """Returns a tensor over a storage. The offset and the strides count elements, as in PyTorch."""
    if dtype not in WIDTHS:
        return unreadable(f"has the type {dtype}")
    if len(shape) != len(strides):
        raise ValueError("a tensor's strides do not fit its shape")
    if not math.prod(shape):
        return Tensor(dtype, shape, tuple)
    width = WIDTHS[dtype]
    moves = [(size, stride) for size, stride in zip(shape, strides) if size > 1]
    span = 1 + sum((size - 1) * stride for size, stride in moves)
    data = storage.data.part(offset * width, span * width)

    def read() -> Iterator[bytes]:
        if all(stride == math.prod(size for size, _ in moves[at + 1:])
               for at, (_, stride) in enumerate(moves)):
            yield from storage.read(data)
            return
        from numpy.lib.stride_tricks import as_strided
        yield as_strided(as_array(b"".join(storage.read(data)), dtype),
                         [size for size, _ in moves],
                         [stride * width for _, stride in moves]).tobytes()

    return Tensor(dtype, shape, read)


def check(tensors: Mapping[str, Tensor], saved_bytes: int) -> None:
    for name, tensor in tensors.items():
        if tensor.problem:
            raise ValueError(f"the tensor '{name}' {tensor.problem}")
        if tensor.shape == (0,) and name.rpartition(".")[2] == "weight":    # as with ZeRO 3
            raise ValueError(f"the tensor '{name}' is empty, as in one rank's part of a model")
    check_size(tensors.values(), saved_bytes)


def check_size(tensors: Iterable[Tensor], saved_bytes: int) -> None:
    """Refuses a small save that could fill the disk: tied and expanded tensors are stored once."""
    if sum(each.size_bytes for each in tensors) > 64 * saved_bytes + BLOCK_BYTES:
        raise ValueError("its tensors would be more than 64 times as large as the save")


def encoded(tensors: Mapping[str, Tensor]) -> Iterator[bytes]:
    """Yields the blocks of a safetensors file. The tensors must have passed `check`."""
    rows = sorted(tensors.items(), key=lambda row: -WIDTHS[row[1].dtype])       # aligns them
    yield safetensors_header.encode(
        ((name, safetensors_header.ALL_TYPES[each.dtype], each.shape, each.size_bytes)
         for name, each in rows), {"format": "pt"})
    for name, each in rows:
        size_bytes = 0
        for block in each.read():
            size_bytes += len(block)
            yield block
        if size_bytes != each.size_bytes:
            raise ValueError(f"the tensor '{name}' is incomplete")


class Stream(io.RawIOBase):
    """Gives blocks as a file that is never stored. It can seek only forward."""

    def __init__(self, blocks: Iterator[bytes]) -> None:
        self._blocks, self._rest, self._at = blocks, memoryview(b""), 0

    def read(self, size: int = -1) -> bytes:
        data = bytearray()
        while len(data) != size:
            if not self._rest:
                if (block := next(self._blocks, None)) is None:
                    break
                self._rest = memoryview(block)
            count = len(self._rest) if size < 0 else size - len(data)
            data += self._rest[:count]
            self._rest = self._rest[count:]
        self._at += len(data)
        return bytes(data)

    def seek(self, offset: int, whence: int = 0) -> int:
        while self._at < offset and self.read(min(offset - self._at, BLOCK_BYTES)):
            pass
        return self._at
