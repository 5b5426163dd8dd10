"""Counts NaN and infinity in a saved model, and applies the rule of training/finite.h. No torch."""
from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

from .. import safetensors_header
from ..common.native import finite as rule
from .needs import ExportError

BLOCK_BYTES = 1 << 18
STATISTICS = ("running_mean", "running_var")    # of PyTorch's norm layers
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


def _counted(file: BinaryIO, prefix: str = "") -> Iterator[rule.Tensor]:
    """Describes each tensor of floats in a file. prefix: goes before each name."""
    tensors = safetensors_header.decode(file.read).tensors
    for name, each in tensors.items():
        if each.dtype not in ENCODINGS or not each.size_bytes:
            continue
        layer, dot, _ = name.rpartition(".")
        found = rule.Tensor(name=(prefix + name).encode(errors="replace"),
                            total=each.size_bytes // ENCODINGS[each.dtype].size_bytes,
                            rows=each.shape[0] if each.shape else 0,
                            has_counter=f"{layer}{dot}num_batches_tracked" in tensors)
        for kinds in _kinds(file, each):
            found.nan += kinds.count(NAN)
            found.plus_infinity += kinds.count(PLUS_INFINITY)
            found.minus_infinity += kinds.count(MINUS_INFINITY)
        yield found


def _broken(name: str) -> ExportError:
    return ExportError(f"'{name}' is NaN or infinite, so the saved model is broken. For another "
                       'save, let export.script return {"weights": PATH}, with a path relative '
                       "to checkpoint.folder")


def warning_for(files: Iterable[Path]) -> str | None:
    """Returns a warning if one of these files has doubtful values. It refuses nothing."""
    found: list[rule.Tensor] = []
    for path in files:
        with path.open("rb") as file:
            found += _counted(file, f"{path.stem}.")
    return rule.warning(found)


def check(weights: Path, is_adapter: bool = False, has_diverged: bool = False) -> str | None:
    """Raises ExportError for a model that has diverged, and returns a warning if it may have.

    has_diverged: the training has seen its weights become NaN before this save.
    """
    with weights.open("rb") as file:
        return check_file(file, is_adapter, has_diverged)


def check_file(file: BinaryIO, is_adapter: bool, has_diverged: bool) -> str | None:
    """Does what check() does, with an open file. It stops at the first broken tensor."""
    found = []
    for tensor in _counted(file):
        tensor.is_trained, tensor.has_diverged = is_adapter, has_diverged
        if rule.is_broken(tensor):
            raise _broken(tensor.name.decode())
        found.append(tensor)
    if (name := rule.diverged(found)) is not None:
        raise _broken(name)
    return rule.warning(found)
