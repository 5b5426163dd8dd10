"""The header of a safetensors file: 8 bytes of length, then a table in JSON. No torch."""
from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Callable, NamedTuple

MAX_HEADER_BYTES = 100_000_000      # the format's limit
MAX_DIMS = 64
LENGTH_BYTES = 8
# By PyTorch's names.
TYPES = {"float64": "F64", "float32": "F32", "float16": "F16", "bfloat16": "BF16",
         "int64": "I64", "int32": "I32", "int16": "I16", "int8": "I8", "uint8": "U8",
         "bool": "BOOL", "complex64": "C64", "float8_e4m3fn": "F8_E4M3", "float8_e5m2": "F8_E5M2"}
# Older readers of the format, and older versions of PyTorch, lack some of these.
ALL_TYPES = {**TYPES, "uint64": "U64", "uint32": "U32", "uint16": "U16",
             "float8_e4m3fnuz": "F8_E4M3FNUZ", "float8_e5m2fnuz": "F8_E5M2FNUZ",
             "float8_e8m0fnu": "F8_E8M0"}


class Entry(NamedTuple):
    dtype: str
    shape: tuple[int, ...]
    offset: int     # from the start of the file
    size_bytes: int


class Header(NamedTuple):
    tensors: dict[str, Entry]
    metadata: dict[str, str]
    size_bytes: int


def encode(tensors: Iterable[tuple[str, str, Sequence[int], int]],
           metadata: Mapping[str, str] | None = None) -> bytes:
    """tensors: name, type, shape and bytes of each, in the order in which their data follows.

    The data is aligned if the widest types come first.
    """
    table: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
    at = 0
    for name, dtype, shape, size_bytes in tensors:
        table[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [at, at + size_bytes]}
        at += size_bytes
    text = json.dumps(table).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(LENGTH_BYTES, "little") + text


def _numbers(value: object) -> tuple[int, ...]:
    if (not isinstance(value, list) or len(value) > MAX_DIMS
            or any(type(n) is not int or not 0 <= n < 1 << 62 for n in value)):
        raise ValueError("a shape is out of range")
    return tuple(value)


def _entry(row: object, data_at: int, only_shapes: bool) -> Entry:
    if not isinstance(row, dict) or not isinstance(row.get("dtype"), str):
        raise ValueError("a tensor has no type")
    shape = _numbers(row.get("shape"))
    ends = (0, 0) if only_shapes else _numbers(row.get("data_offsets"))
    if len(ends) != 2 or ends[0] > ends[1]:
        raise ValueError("a tensor's offsets are out of range")
    return Entry(row["dtype"], shape, data_at + ends[0], ends[1] - ends[0])


def decode(read: Callable[[int], bytes | bytearray], only_shapes: bool = False) -> Header:
    """read(n) gives the file's next n bytes. The data may be missing. Raises ValueError."""
    length = int.from_bytes(read(LENGTH_BYTES), "little")
    if length > MAX_HEADER_BYTES or len(text := read(length)) < length:
        raise ValueError("the file does not begin with a header")
    try:
        table = json.loads(text)
    except RecursionError:
        raise ValueError("the header is nested too deeply") from None
    metadata = (table.pop("__metadata__", None) or {}) if isinstance(table, dict) else None
    if not isinstance(metadata, dict):
        raise ValueError("the header is no table")
    data_at = LENGTH_BYTES + length
    tensors = {name: _entry(row, data_at, only_shapes) for name, row in table.items()}
    return Header(tensors, metadata, data_at)
