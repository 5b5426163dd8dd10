"""Finds the tensors in a file of torch.save, safetensors, NumPy or a distributed checkpoint.

The result only saves bytes on the link, so any other or damaged file just has no tensors.
"""
from __future__ import annotations

import contextlib
import io
import json
import struct
import zipfile
from collections.abc import Iterator
from typing import Callable

DIRECTORY_BYTES_MAX = 16 << 20  # of all that is read to find the tensors of one file
Span = tuple[int, int]          # offset and size
Read = Callable[[int, int], bytes]

_SAFETENSORS = struct.Struct("<Qc")     # the size of the JSON, and its first byte
_ZIP_MEMBER = struct.Struct("<26xHH")   # the sizes of the name and of the padding
_ZIP64_END = struct.Struct("<56x4s4xQ26x")      # the locator's signature, and where this begins


class _Window(io.RawIOBase):
    """Shows zipfile the bytes from `begin` to `end`, within a limit for all reads."""

    def __init__(self, read: Read, end: int) -> None:
        self._read, self._at, self._left_bytes = read, 0, DIRECTORY_BYTES_MAX
        self.begin, self.end = 0, end

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        if (at := offset + (0, self._at, self.end - self.begin)[whence]) < 0:
            raise ValueError("an offset lies before the file")
        self._at = at
        return at

    def read(self, size: int | None = -1, /) -> bytes:
        rest = max(self.end - self.begin - self._at, 0)
        size = rest if size is None or size < 0 else min(size, rest)
        self._left_bytes -= size
        if self._left_bytes < 0:
            raise ValueError("the directory is too large")
        self._at += size
        return self._read(self.begin + self._at - size, size) if size else b""


def _zip_members(file: _Window, least_bytes: int) -> Iterator[Span]:
    """Yields the spans of large members. A distributed checkpoint has many archives in a row."""
    while file.end > 0:
        at = file.seek(-_ZIP64_END.size, io.SEEK_END)
        signature, own_at = _ZIP64_END.unpack(file.read())
        file.begin = at - own_at if signature == b"PK\6\7" and own_at <= at else 0
        for member in zipfile.ZipFile(file).infolist():
            if member.compress_size >= least_bytes:
                begin = file.begin + file.seek(member.header_offset) + _ZIP_MEMBER.size
                yield (begin + sum(_ZIP_MEMBER.unpack(file.read(_ZIP_MEMBER.size))),
                       member.compress_size)
        file.begin, file.end = 0, file.begin


def _tensors(file: _Window, least_bytes: int) -> Iterator[Span]:
    start = file.read(_SAFETENSORS.size)
    if start.startswith(b"PK\3\4"):
        yield from _zip_members(file, least_bytes)
    elif (header := _SAFETENSORS.unpack(start))[1] == b"{":
        base = file.seek(_SAFETENSORS.size - 1) + header[0]
        for name, entry in json.loads(file.read(header[0])).items():
            if name != "__metadata__":
                begin, end = map(int, entry["data_offsets"])
                yield base + begin, end - begin


def tensors(size_bytes: int, read: Read, least_bytes: int) -> list[Span]:
    """Returns the spans of tensors of at least that size: sorted, disjoint and inside the file."""
    found: list[Span] = []
    with contextlib.suppress(zipfile.BadZipFile, struct.error, ValueError, LookupError, TypeError,
                             ArithmeticError, RuntimeError):
        for span in _tensors(_Window(read, size_bytes), least_bytes):
            found.append(span)
    spans, end = [], 0
    for begin, tensor_bytes in sorted(found):
        if tensor_bytes >= least_bytes and end <= begin <= size_bytes - tensor_bytes:
            spans.append((begin, tensor_bytes))
            end = begin + tensor_bytes
    return spans
