"""Reads the files of NumPy and plain pickles, in which programs keep their normalizers."""
from __future__ import annotations

import math
import re
import struct
import zipfile
import zlib
from typing import Any, cast

from . import groups, pickles, tensors, values
from .groups import Group
from .pickles import Window
from .tensors import Tensor

SUFFIXES = ".npy", ".npz", ".pkl", ".pickle", ".joblib"
BYTES_MAX, ARRAYS_MAX = 64 << 20, 10_000    # of an archive, when it is unpacked
_MAGIC = b"\x93NUMPY"
_HEADER = re.compile(rb"\{'descr': '([<|>])(\w+)', 'fortran_order': (True|False), "
                     rb"'shape': \(((?:\d{1,18},? ?){0,64})\), \} *\n")


def _array(data: bytes) -> Tensor | None:
    at = 10 if data[6:7] == b"\1" else 12
    header = _HEADER.match(data, at) if data.startswith(_MAGIC) else None
    if not header or header[2] == b"O" or header[1] == b">":
        raise ValueError("it is no plain array of NumPy")
    if (dtype := values.DTYPES.get(header[2].decode())) is None:
        return None     # texts
    shape = tensors.numbers([int(each) for each in re.findall(rb"\d+", header[4])])
    if len(data) - header.end() != math.prod(shape) * tensors.WIDTHS[dtype]:
        raise ValueError("an array's size does not fit its shape")
    return values.of_bytes(dtype, shape, data[header.end():], header[3] == b"True")


def _archive(file: Window) -> dict[str, bytes]:
    try:
        with zipfile.ZipFile(cast(Any, _Seekable(file))) as archive:
            members = archive.infolist()
            if len(members) > ARRAYS_MAX or sum(each.file_size for each in members) > BYTES_MAX or (
                    any(each.compress_type not in (zipfile.ZIP_STORED, zipfile.ZIP_DEFLATED)
                        for each in members)):
                raise ValueError("its archive is too large, or not as NumPy writes one")
            return {each.filename.removesuffix(".npy"): archive.open(each).read(each.file_size)
                    for each in members}
    except (zipfile.BadZipFile, zlib.error, struct.error, EOFError, RuntimeError):
        raise ValueError("its archive is damaged") from None


class _Seekable(Window):
    def __init__(self, file: Window) -> None:
        super().__init__(file.file, file.start, file.size_bytes)

    def seekable(self) -> bool:
        return True


def groups_in(suffix: str, file: Window) -> list[Group]:
    """Reads a file of arrays. A lone array has an empty key. Raises ValueError."""
    if suffix not in (".npy", ".npz"):
        root = pickles.load(file)
        if file.read(1):        # joblib puts raw arrays between its opcodes
            raise ValueError("it has more than one pickle")
        return groups.of_value(root)
    members = _archive(file) if suffix == ".npz" else {"": file.read()}
    return [Group("", {}, others={name: array for name, data in members.items()
                                  if (array := _array(data))})]
