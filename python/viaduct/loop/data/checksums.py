"""Checksums of a stream's rows, by which readers and restarts notice that a stream differs."""
from __future__ import annotations

import contextlib
import dataclasses
import math
import os
import re
import zlib
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, cast

import torch

from .records import Checksum

if TYPE_CHECKING:
    from numpy import generic
    from numpy.typing import NDArray

FLOATS_READ = 256       # of each array
TOLERANCE = 1e-4        # other CPUs round differently, so floats are not compared bit for bit
MAX_DEPTH = 16
PATH_MAX = 4096
FILE_BYTES_READ = 65536


class _Sum:
    def __init__(self) -> None:
        self.crc, self.floats, self.scale, self.count = 0, 0.0, 0.0, 0

    def result(self) -> Checksum:
        return [self.crc, self.floats, math.sqrt(self.scale)]

    def exact(self, data: bytes) -> None:
        self.crc = zlib.crc32(data, self.crc)

    def inexact(self, values: Iterable[float]) -> None:
        for value in values:
            self.count += 1
            if math.isfinite(value) and abs(value) < 1e100:
                self.floats += value * math.sin(self.count)     # the order matters
                self.scale += value * value

    def array(self, flat: torch.Tensor | NDArray[generic], is_float: bool) -> None:
        if is_float:
            self.inexact(flat[::max(1, len(flat) // FLOATS_READ)].tolist())
        else:
            self.exact(repr(flat[::max(1, len(flat) // (4 * FLOATS_READ))].tolist()).encode())

    def add(self, value: object, depth: int = 0) -> None:
        if depth > MAX_DEPTH:
            return
        if isinstance(value, float):
            self.inexact([value])
        elif value is None or isinstance(value, (int, str)):
            self.exact(ascii(value).encode())
        elif isinstance(value, (bytes, bytearray)):
            self.exact(bytes(value))
        elif isinstance(value, torch.Tensor):
            if value.layout == torch.strided and not value.is_nested:
                self.exact(repr(tuple(value.shape)).encode())
                real = value.detach().real
                self.array(real.reshape(-1), real.is_floating_point())
        elif hasattr(value, "dtype") and hasattr(value, "reshape"):     # NumPy
            if value.dtype.kind in "fcbiuSU":
                array = cast("NDArray[generic]", value)
                self.array((array.real if array.dtype.kind == "c" else array).reshape(-1),
                           array.dtype.kind in "fc")
        elif isinstance(value, Mapping):
            # WebDataset's __url__ and __local_path__ may differ between sites.
            for key in sorted(set(value) - {"__url__", "__local_path__"}, key=str):
                self.add(value[key], depth + 1)
        elif isinstance(value, (list, tuple)):
            for item in value:
                self.add(item, depth + 1)
        elif dataclasses.is_dataclass(value):
            self.add([getattr(value, one.name) for one in dataclasses.fields(value)], depth + 1)
        elif hasattr(value, "tobytes"):     # an image
            self.exact(value.tobytes())
        else:
            self.add(getattr(value, "__dict__", None), depth + 4)


class ContentSum(_Sum):
    """Sites keep their files in different folders. So a path counts as the start of its file."""

    def add(self, value: object, depth: int = 0) -> None:
        if isinstance(value, os.PathLike):
            value = str(value)
        if isinstance(value, str) and len(value) < PATH_MAX and "/" in value:
            if os.path.isfile(value):
                with contextlib.suppress(OSError), open(value, "rb") as file:
                    value = file.read(FILE_BYTES_READ)
            elif re.fullmatch(r"(/|[a-z0-9]+://).*", value):
                value = os.path.basename(value.partition("?")[0])
        super().add(value, depth)


def checksum(row: object) -> Checksum:
    total = _Sum()
    total.add(row)
    return total.result()


def same(one: Checksum, other: Checksum) -> bool:
    return bool(one[0] == other[0] and abs(one[1] - other[1]) <= TOLERANCE * one[2]
                and abs(one[2] - other[2]) <= TOLERANCE * one[2])
