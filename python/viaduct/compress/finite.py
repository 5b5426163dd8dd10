"""Finds NaN and infinity in a saved model, and decides whether they stop the export. No torch.

A file does not say which tensors were trained, and masks and placeholders hold such values on
purpose. So only the clear signs of a divergence stop the export, and the others get a warning.
export/finite.c applies the same rule to the checkpoints of other modes.
"""
from __future__ import annotations

import functools
import re
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

from .. import safetensors_header
from .needs import ExportError

BLOCK_BYTES = 1 << 18
MAX_NAME_LETTERS = 160      # export/registry.h limits the whole warning
# The names that PyTorch's layers and reparametrizations give their parameters.
PARAMETER = re.compile(r"(^|\.)((in|[qkv])_proj_)?(weight|bias)"
                       r"(_(ih|hh|hr)(_l\d+)?(_reverse)?)?(_[gkv]|_orig|\.original\d*)?$")
STATISTICS = ("running_mean", "running_var")    # as in export/finite.c
FINITE, NAN, PLUS_INFINITY, MINUS_INFINITY = range(4)


class Encoding(NamedTuple):
    """Describes a type by the first 16 bits of a number, or by all 8 bits of a shorter one."""

    size_bytes: int
    nans: range         # of these bits, without the sign
    infinity: int | None = None


_F32 = Encoding(4, range(0x7F81, 0x8000), 0x7F80)
ENCODINGS = {"F64": Encoding(8, range(0x7FF1, 0x8000), 0x7FF0), "F32": _F32, "C64": _F32,
             "BF16": _F32._replace(size_bytes=2), "F16": Encoding(2, range(0x7C01, 0x8000), 0x7C00),
             "F8_E5M2": Encoding(1, range(0x7D, 0x80), 0x7C),
             "F8_E4M3": Encoding(1, range(0x7F, 0x80)),
             # These two use the bits of minus zero for NaN.
             **dict.fromkeys(("F8_E4M3FNUZ", "F8_E5M2FNUZ"), Encoding(1, range(0x80, 0x81)))}


class Counts(NamedTuple):
    """Says how many numbers of each kind a tensor has."""

    finite: int
    nan: int
    plus_infinity: int
    total: int
    per_row: int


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
    """Gives the kind of each number, in blocks. It leaves out blocks that are plainly finite."""
    encoding = ENCODINGS[tensor.dtype]
    (kinds, suspects), size = _tables(encoding), encoding.size_bytes
    file.seek(tensor.offset)
    for left in range(tensor.size_bytes, 0, -BLOCK_BYTES):
        data = file.read(min(left, BLOCK_BYTES))
        firsts = data[size - 1::size]
        if not any(byte in firsts for byte in suspects):
            continue
        if size == 1:
            yield data.translate(kinds)
        else:
            words = memoryview(data).cast("H")[size // 2 - 1::size // 2]
            yield bytes([kinds[word] for word in words])


def _count(file: BinaryIO, tensor: safetensors_header.Entry) -> Counts:
    total = tensor.size_bytes // ENCODINGS[tensor.dtype].size_bytes
    nan = plus = minus = 0
    for kinds in _kinds(file, tensor):
        nan += kinds.count(NAN)
        plus += kinds.count(PLUS_INFINITY)
        minus += kinds.count(MINUS_INFINITY)
    rows = max((1, *tensor.shape[:1]))
    return Counts(total - nan - plus - minus, nan, plus, total, total // rows)


def _floats(header: safetensors_header.Header) -> dict[str, safetensors_header.Entry]:
    return {name: each for name, each in header.tensors.items()
            if each.dtype in ENCODINGS and each.size_bytes}


def _is_broken(name: str, counts: Counts, names: Collection[str], is_trained: bool) -> bool:
    layer, dot, key = name.rpartition(".")
    if key in STATISTICS and f"{layer}{dot}num_batches_tracked" in names:
        return counts.finite < counts.total
    if not counts.finite:
        return key == "weight" or (is_trained and counts.nan > 0)
    # An embedding may have a row for padding, which a normalization has turned into NaN.
    return is_trained and counts.nan > counts.per_row


def _broken(name: str) -> ExportError:
    return ExportError(f"'{name}' is NaN or infinite, so the saved model is broken. For another "
                       'save, let export.script return {"weights": PATH}, with a path relative '
                       "to checkpoint.folder")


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
            "values are placeholders, the model is broken.")


def warning_for(files: Iterable[Path]) -> str | None:
    """Returns a warning if one of these files has doubtful values. It refuses nothing."""
    found: dict[str, Counts] = {}
    for path in files:
        with path.open("rb") as file:
            for name, tensor in _floats(safetensors_header.decode(file.read)).items():
                found[f"{path.stem}.{name}"] = _count(file, tensor)
    return _warning(found)


def check(weights: Path, is_adapter: bool = False, has_diverged: bool = False) -> str | None:
    """Raises ExportError for a model that has diverged, and returns a warning if it may have.

    has_diverged: the training has seen its weights become NaN before this save.
    """
    with weights.open("rb") as file:
        return check_file(file, is_adapter, has_diverged)


def check_file(file: BinaryIO, is_adapter: bool, has_diverged: bool) -> str | None:
    found: dict[str, Counts] = {}
    header = safetensors_header.decode(file.read)
    for name, tensor in _floats(header).items():
        found[name] = _count(file, tensor)
        is_trained = is_adapter or bool(PARAMETER.search(name))
        if (has_diverged and found[name].nan) or _is_broken(name, found[name], header.tensors,
                                                            is_trained):
            raise _broken(name)
    # One placeholder may be larger than the model, and small ones may outnumber its tensors.
    nans = [each.nan for each in found.values() if each.nan]
    if 2 * len(nans) > len(found) and 2 * sum(nans) > sum(each.total for each in found.values()):
        raise _broken(max(found, key=lambda name: found[name].nan))
    return _warning(found)
