"""One rank's state in a file: a JSON header, and raw tensors that are boxes of whole tensors.

Seals and checkpoints have the same header. A checkpoint's files have the layout of safetensors,
with the header as the text "viaduct" of their metadata.
"""
from __future__ import annotations

import ctypes
import json
import math
import os
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Callable, NamedTuple

import torch

from ... import safetensors_header
from ...common.native import encrypted
from ...common.tensors.local_shards import Box, cut, intersect
from ...errors import ViaductError
from ...safetensors_header import MAX_DIMS, MAX_HEADER_BYTES

FORMAT = 1
CHUNK_BYTES = 8 << 20
# Where a checkpoint keeps a tensor: in this rank's file, in HDF5, or from another rank.
STATE, WEIGHTS, ELSEWHERE = "state", "weights", ""
DTYPE_NAMES = {d: str(d)[len("torch."):] for d in vars(torch).values()
               if isinstance(d, torch.dtype)}
DTYPES = {name: dtype for dtype, name in DTYPE_NAMES.items()}
# Complex numbers are stored as bytes, because older readers refuse a file that has C64.
SAFETENSORS = {name: code for name, code in safetensors_header.TYPES.items() if code != "C64"}
# What a document of the wrong form raises in the code that follows it.
MALFORMED = (ArithmeticError, AttributeError, LookupError, RecursionError, TypeError, ValueError)


class Piece(NamedTuple):
    """A row of a header's table."""

    key: str
    dtype: str
    shape: tuple[int, ...]
    first: tuple[int, ...]
    extent: tuple[int, ...]
    role: str
    offset: int

    @property
    def box(self) -> Box:
        return Box(self.first, self.extent)

    @property
    def size_bytes(self) -> int:
        return math.prod(self.extent) * DTYPES[self.dtype].itemsize


class Item:
    """A live tensor that is to be stored: this rank's memory of it, and its place in the whole."""

    __slots__ = ("key", "tensor", "shape", "first", "role", "sealed")

    def __init__(self, key: str, tensor: torch.Tensor, shape: tuple[int, ...],
                 first: tuple[int, ...]) -> None:
        self.key, self.tensor, self.shape, self.first = key, tensor, shape, first
        self.role, self.sealed = STATE, True

    def piece(self, offset: int) -> Piece:
        return Piece(self.key, DTYPE_NAMES[self.tensor.dtype], self.shape, self.first,
                     tuple(self.tensor.shape), self.role, offset)


class Snapshot(NamedTuple):
    """Refers to live tensors: write it before the script goes on."""

    tree: Any
    items: list[Item]


def damaged(path: object, why: object) -> ViaductError:
    return ViaductError(f"{path} is damaged, or is no state file of this Viaduct: {why}")


def memory_of(tensor: torch.Tensor) -> memoryview:
    """The bytes of a contiguous tensor on the CPU, which the caller keeps alive."""
    return memoryview((ctypes.c_ubyte * tensor.nbytes).from_address(tensor.data_ptr())).cast("B")


def sizes(value: Sequence[int]) -> tuple[int, ...]:
    """A shape or an index from a file."""
    if len(value) > MAX_DIMS or any(type(n) is not int or not 0 <= n < 1 << 62 for n in value):
        raise ValueError("a shape is out of range")
    return tuple(value)


def _checked(row: Any, data_bytes: int) -> Piece:
    key, dtype, shape, first, extent, role, offset = row
    piece = Piece(key, dtype, sizes(shape), sizes(first), sizes(extent), role, sizes([offset])[0])
    if (type(key) is not str or role not in (STATE, WEIGHTS, ELSEWHERE)
            or not len(shape) == len(first) == len(extent) or 0 in extent
            or any(at + n > whole for at, n, whole in zip(first, extent, shape))
            or offset + piece.size_bytes > data_bytes):
        raise ValueError(f"the tensor {key!r} is out of range")
    return piece


class TensorFile:
    """Reads with pread, so that a file that shrinks gives an error and no signal."""

    def __init__(self, path: Path | str, fd: int | None = None) -> None:
        """fd: of the file, if the caller has it open. It stays the caller's."""
        self.path = path
        try:
            self.fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC) if fd is None else os.dup(fd)
        except OSError as why:
            raise ViaductError(f"cannot read {path}: {why.strerror}") from None
        self._close = weakref.finalize(self, os.close, self.fd)
        self._close.atexit = False      # a checkpoint's thread may still read
        self._plain = encrypted.Reader(path) if str(path).endswith(encrypted.SUFFIX) else None
        self.size_bytes = self._plain.size_bytes if self._plain else os.fstat(self.fd).st_size
        with self.parsing():
            text, self.data_at, data_bytes = self.locate()
            self.header = json.loads(text)
            if self.header["format"] != FORMAT:
                raise ValueError(f"its format is {self.header['format']}, not {FORMAT}")
            self.rank, self.size = sizes([self.header["rank"], self.header["size"]])
            self.site, self.label, self.tree = (self.header[k] for k in ("site", "label", "tree"))
            self.pieces = [_checked(row, data_bytes) for row in self.header["tensors"]]
        if self._plain:     # of most ranks' files, only the header is read
            self._close()
            self._plain.rest()

    def close(self) -> None:
        self._close()
        if self._plain:
            self._plain.close()

    def rest(self) -> None:
        """Between two passes over an encrypted file, which would else end up in memory."""
        if self._plain:
            self._plain.rest()

    def _read(self, size_bytes: int, offset: int) -> bytes | bytearray:
        if not self._plain:
            return os.pread(self.fd, size_bytes, offset)
        data = bytearray(size_bytes)
        self._plain.read_into(data, offset)
        return data

    @contextmanager
    def parsing(self) -> Iterator[None]:
        try:
            yield
        except MALFORMED as why:
            raise damaged(self.path, repr(why)) from None

    def locate(self) -> tuple[str | bytes, int, int]:
        """The header, and the offset and length of the data."""
        at = 0

        def read(size_bytes: int) -> bytes | bytearray:
            nonlocal at
            at += size_bytes
            if at > self.size_bytes:
                raise ValueError("the header is too long")
            return self._read(size_bytes, at - size_bytes)

        header = safetensors_header.decode(read)
        return header.metadata["viaduct"], header.size_bytes, self.size_bytes - header.size_bytes

    def read_into(self, into: memoryview, offset: int) -> None:
        if self._plain:
            self._plain.read_into(into, self.data_at + offset)
            return
        while len(into):
            count = os.preadv(self.fd, [into], self.data_at + offset)
            if count == 0:
                raise damaged(self.path, "it ends early")
            into, offset = into[count:], offset + count

    def chunks(self, piece: Piece) -> Iterator[bytearray]:
        for at in range(0, piece.size_bytes, CHUNK_BYTES):
            data = bytearray(min(CHUNK_BYTES, piece.size_bytes - at))
            self.read_into(memoryview(data), piece.offset + at)
            yield data

    def elements(self, piece: Piece, first: int, count: int) -> torch.Tensor:
        flat = torch.empty(count, dtype=DTYPES[piece.dtype], device="cpu")
        self.read_into(memory_of(flat), piece.offset + first * flat.element_size())
        return flat


def copy_box(elements: Callable[[int, int], torch.Tensor], held: Box, into: torch.Tensor,
             wanted: Box) -> None:
    """Copies what two boxes share, some rows at a time. elements(first, count) reads `held`."""
    if not held.count or (held == wanted and 0 < into.nbytes <= CHUNK_BYTES):
        into.copy_(elements(0, math.prod(held.count)).reshape(held.count))
        return
    common = intersect(held, wanted)
    if common is None:
        return
    row = math.prod(held.count[1:])
    step, end = max(1, CHUNK_BYTES // 4 // row), common.first[0] + common.count[0]
    for at in range(common.first[0], end, step):
        rows = min(step, end - at)
        read = Box((at, *held.first[1:]), (rows, *held.count[1:]))
        part = Box((at, *common.first[1:]), (rows, *common.count[1:]))
        values = elements((at - held.first[0]) * row, rows * row).reshape(read.count)
        cut(into, wanted, part).copy_(cut(values, read, part))


def row_major(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """A tensor of any layout and device, as contiguous parts of bounded size on the CPU."""
    rows = max(1, CHUNK_BYTES * len(tensor) // max(tensor.nbytes, 1)) if tensor.dim() else 1
    for part in tensor.split(rows) if tensor.dim() else [tensor]:
        yield part.cpu().resolve_conj().resolve_neg().contiguous()


def write_safetensors(path: Path, header: Mapping[str, object], pieces: Sequence[Piece],
                      chunks: Callable[[Piece], Iterable[bytearray | memoryview]]) -> None:
    """chunks(piece) yields the piece's bytes. The file gets its name when it is whole."""
    pieces = sorted(pieces, key=lambda piece: -DTYPES[piece.dtype].itemsize)     # aligns them
    table, rows, at = [], [], 0
    for piece in pieces:
        known = SAFETENSORS.get(piece.dtype)
        table.append((piece.key, known or "U8", piece.extent if known else (piece.size_bytes,),
                      piece.size_bytes))
        rows.append(piece._replace(offset=at))
        at += piece.size_bytes
    text = safetensors_header.encode(table, {"viaduct": json.dumps({**header, "tensors": rows})})
    if len(text) > MAX_HEADER_BYTES:
        raise too_long(len(text))

    def all_chunks() -> Iterator[Any]:
        yield text
        for piece in pieces:
            yield from chunks(piece)

    draft = path.with_name(f".{path.name}")
    with open(draft, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as out:
        if path.suffix == encrypted.SUFFIX:
            encrypted.write(out, path, all_chunks)
        else:
            out.writelines(all_chunks())
    draft.replace(path)


def too_long(size_bytes: int) -> ViaductError:
    return ViaductError(f"the plain values of the run's state take {size_bytes >> 20} MB as text, "
                        "too much for each step. Keep long lists as tensors or numpy arrays.")
