"""Finds NaN and infinity in a saved model, and decides whether they stop the export. No torch.

A file does not say which tensors were trained, and masks and placeholders hold such values on
purpose. So only the clear signs of a divergence stop the export, and the others get a warning.
"""
from __future__ import annotations

import functools
import math
import re
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

from ... import safetensors_header
from ...compress.needs import ExportError

BLOCK_BYTES = 1 << 18
MAX_ROW_NUMBERS = 1024
MAX_NAME_LETTERS = 200      # export/verdict.h limits the whole warning
# The names that PyTorch's layers and reparametrizations give their parameters.
PARAMETER = re.compile(r"(^|\.)((in|[qkv])_proj_)?(weight|bias)"
                       r"(_(ih|hh|hr)(_l\d+)?(_reverse)?)?(_[gkv]|_orig|\.original\d*)?$")
STATISTICS = ("running_mean", "running_var")    # as in export/script.c
FINITE, NAN, PLUS_INFINITY, MINUS_INFINITY = range(4)
NOT_FINITE = bytes(kind != FINITE for kind in range(256))


class Encoding(NamedTuple):
    """Describes a type by the first 16 bits of a number, or by all 8 bits of a shorter one."""

    size_bytes: int
    nans: range         # of these bits, without the sign
    infinity: int | None = None


_F32 = Encoding(4, range(0x7F81, 0x8000), 0x7F80)
ENCODINGS = {"F64": Encoding(8, range(0x7FF1, 0x8000), 0x7FF0), "F32": _F32, "C64": _F32,
             "BF16": _F32._replace(size_bytes=2), "F16": Encoding(2, range(0x7C01, 0x8000), 0x7C00),
             "F8_E5M2": Encoding(1, range(0x7D, 0x80), 0x7C),
             "F8_E4M3": Encoding(1, range(0x7F, 0x80))}


class Counts(NamedTuple):
    """Says how many numbers of each kind a tensor has."""

    finite: int
    nan: int
    plus_infinity: int
    total: int
    has_lost_row: bool      # as many successive numbers as a row has are not finite


@functools.cache
def _tables(encoding: Encoding) -> tuple[bytes, bytes]:
    """Returns the kind for each value of the first bits, and which first bytes need a look."""
    shift = 8 * (encoding.size_bytes > 1)
    sign = 0x80 << shift
    kinds = bytearray(2 * sign)
    for bits in encoding.nans:
        kinds[bits] = kinds[sign | bits] = NAN
    if encoding.infinity is not None:
        kinds[encoding.infinity], kinds[sign | encoding.infinity] = PLUS_INFINITY, MINUS_INFINITY
    return bytes(kinds), bytes({bits >> shift for bits, kind in enumerate(kinds) if kind})


def _kinds(file: BinaryIO, tensor: safetensors_header.Entry) -> Iterator[bytes]:
    """Gives one byte for each number, in blocks. A finite block is empty, which saves time."""
    encoding = ENCODINGS[tensor.dtype]
    (kinds, suspects), size = _tables(encoding), encoding.size_bytes
    file.seek(tensor.offset)
    for left in range(tensor.size_bytes, 0, -BLOCK_BYTES):
        data = file.read(min(left, BLOCK_BYTES))
        firsts = data[size - 1::size]
        if not any(byte in firsts for byte in suspects):
            yield b""
        elif size == 1:
            yield data.translate(kinds)
        else:
            words = memoryview(data).cast("H")[size // 2 - 1::size // 2]
            yield bytes([kinds[word] for word in words])


def _count(file: BinaryIO, tensor: safetensors_header.Entry) -> Counts:
    total = tensor.size_bytes // ENCODINGS[tensor.dtype].size_bytes
    rows = tensor.shape[0] if math.prod(tensor.shape[1:]) > 1 else 1
    lost_row = b"\1" * min(total // max(rows, 1), MAX_ROW_NUMBERS)
    nan = plus = minus = 0
    marks, has_lost_row = b"", False
    for kinds in _kinds(file, tensor):
        nan += kinds.count(NAN)
        plus += kinds.count(PLUS_INFINITY)
        minus += kinds.count(MINUS_INFINITY)
        marks = marks[-len(lost_row):] + kinds.translate(NOT_FINITE) if kinds else b""
        has_lost_row = has_lost_row or lost_row in marks
    return Counts(total - nan - plus - minus, nan, plus, total, has_lost_row)


def _is_broken(name: str, counts: Counts, names: Collection[str]) -> bool:
    layer, dot, key = name.rpartition(".")
    if key in STATISTICS and f"{layer}{dot}num_batches_tracked" in names:
        return counts.finite < counts.total
    if key == "weight" and not counts.finite:
        return True
    # Single NaNs may lie in memory that the model has neither initialized nor used.
    return bool(counts.nan and counts.has_lost_row and PARAMETER.search(name))


def _broken(name: str) -> ExportError:
    return ExportError(f"'{name}' is NaN or infinite, so the saved model is broken. For another "
                       'save, let export.script return {"weights": PATH}')


def _warning(found: dict[str, Counts]) -> str | None:
    # Masks use minus infinity, and a buffer for a minimum begins with plus infinity.
    doubtful = [name for name, each in found.items()
                if each.nan or (each.plus_infinity and PARAMETER.search(name))]
    if not doubtful:
        return None
    name = max(doubtful, key=lambda each: (bool(PARAMETER.search(each)), found[each].nan))
    counts = found[name]
    others = f" In all, {len(doubtful)} tensors have such values." if doubtful[1:] else ""
    return (f"The saved tensor '{name[-MAX_NAME_LETTERS:]}' has NaN or infinity in "
            f"{counts.total - counts.finite} of {counts.total} numbers.{others} Unless these "
            "values are placeholders, the model is broken. Evaluate the model before you serve it.")


def check(weights: Path) -> str | None:
    """Raises ExportError for a model that has diverged, and returns a warning if it may have."""
    found: dict[str, Counts] = {}
    with weights.open("rb") as file:
        tensors = safetensors_header.decode(file.read).tensors
        for name, tensor in tensors.items():
            if tensor.dtype in ENCODINGS and tensor.size_bytes:
                found[name] = _count(file, tensor)
                if _is_broken(name, found[name], tensors):
                    raise _broken(name)
    # One placeholder may be larger than the model, and small ones may outnumber its tensors.
    nans = [each.nan for each in found.values() if each.nan]
    if 2 * len(nans) > len(found) and 2 * sum(nans) > sum(each.total for each in found.values()):
        raise _broken(max(found, key=lambda name: found[name].nan))
    return _warning(found)
