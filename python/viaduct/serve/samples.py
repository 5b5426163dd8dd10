"""A small, evenly spread part of a stored evaluation, read without torch or numpy."""
from __future__ import annotations

import json
import math
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from .. import safetensors_header
from .errors import DENIED, ServeError

JSON_BYTES = 64 << 20
TEXT_BYTES = 4 << 20
PIECE_CHARS = 80
# Of safetensors: Triton's name, and bytes of an element.
TYPES = {"F64": ("FP64", 8), "F32": ("FP32", 4), "F16": ("FP16", 2), "BF16": ("BF16", 2),
         "I64": ("INT64", 8), "I32": ("INT32", 4), "I16": ("INT16", 2), "I8": ("INT8", 1),
         "U8": ("UINT8", 1), "BOOL": ("BOOL", 1)}
INTEGER_CODES = {"INT64": "q", "INT32": "i", "INT16": "h", "INT8": "b", "UINT8": "B"}
DAMAGE = (OSError, ValueError, KeyError, IndexError, TypeError, AttributeError, OverflowError)


@dataclass(frozen=True)
class Tensor:
    datatype: str
    shape: Sequence[int]
    data: bytes


@dataclass(frozen=True)
class Sample:
    """targets: a class per position, or None if the metric has none. -100 does not count."""

    inputs: dict[str, Tensor]
    targets: Sequence[int] | None
    shifted: bool = False


def spread(total: int, wanted: int) -> list[int]:
    """Data may be sorted by class, so the first samples would not do."""
    count = min(total, wanted)
    return [i * total // count for i in range(count)]


def _read(file: BinaryIO, at: int, size: int) -> bytes:
    if size < 0 or not 0 <= at <= file.seek(0, 2) - size:
        raise ValueError("a file is too short")
    file.seek(at)
    return file.read(size)


def _idx(folder: Path, wanted: int) -> Iterator[Sample]:
    with (folder / "images.idx").open("rb") as images, (folder / "labels.idx").open("rb") as labels:
        total, *shape = (int.from_bytes(_read(images, at, 4), "big") for at in (4, 8, 12, 16))
        size = math.prod(shape)
        for i in spread(total, wanted):
            pixels = array("f", [byte / 255 for byte in _read(images, 20 + i * size, size)])
            yield Sample({"input": Tensor("FP32", [1, *shape], pixels.tobytes())},
                         list(_read(labels, 8 + i, 1)))


def _tensors(folder: Path, told: dict[str, Any], wanted: int, whole: bool) -> Iterator[Sample]:
    with (folder / "samples.safetensors").open("rb") as file:
        header = safetensors_header.decode(file.read).tensors

        def tensor(name: str, row: int) -> Tensor:
            entry = header[name]
            datatype, element_bytes = TYPES[entry.dtype]
            shape = [*entry.shape] if whole else [1, *entry.shape[1:]]
            size = element_bytes * math.prod(shape)
            return Tensor(datatype, shape, _read(file, entry.offset + row * size, size))

        names = told["inputs"]
        rows = [1 if whole else header[f"{batch}.input.{names[0]}"].shape[0]
                for batch in range(told["batches"])]
        batch = first = 0
        for i in spread(sum(rows), wanted):
            while i >= first + rows[batch]:
                first, batch = first + rows[batch], batch + 1
            targets = None
            if f"{batch}.target" in header and told["metric"] != "custom":
                target = tensor(f"{batch}.target", i - first)
                if target.datatype in INTEGER_CODES:
                    targets = array(INTEGER_CODES[target.datatype], target.data)
            yield Sample({name: tensor(f"{batch}.input.{name}", i - first) for name in names},
                         targets, bool(told.get("shifted")))


def _unreadable(folder: Path, why: Exception) -> ServeError:
    if isinstance(why, PermissionError):
        return ServeError(f"this user may not read the evaluation in {folder}; its owner can allow "
                          "that with chmod", DENIED)
    return ServeError(f"cannot read the evaluation in {folder} ({type(why).__name__}: {why}); "
                      "`viaduct models verify` finds damaged files")


def samples(folder: Path, wanted: int, whole_batches: bool = False) -> Iterator[Sample]:
    """whole_batches: for a model whose first dimension is fixed."""
    try:
        with (folder / "evaluation.json").open("rb") as file:
            told = json.loads(file.read(JSON_BYTES))
        yield from (_idx(folder, wanted) if told["kind"] == "idx"
                    else _tensors(folder, told, wanted, whole_batches))
    except DAMAGE as why:
        raise _unreadable(folder, why) from None


def pieces(folder: Path, wanted: int) -> list[str]:
    """Short parts of the text, which begin and end between words where the language has any."""
    try:
        with (folder / "text.txt").open("rb") as file:
            text = file.read(TEXT_BYTES).decode(errors="ignore")
    except FileNotFoundError:
        return []
    except OSError as why:
        raise _unreadable(folder, why) from None
    parts = [text[i * PIECE_CHARS:(i + 1) * PIECE_CHARS]
             for i in spread(math.ceil(len(text) / PIECE_CHARS), wanted)]
    parts = [part[part.index(" ") + 1:part.rindex(" ")] if part.count(" ") > 4 else part
             for part in parts]
    return [part for part in parts if part.strip()]
