"""Turns the unpacked files of a model into a folder with one safetensors file. No torch."""
from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

from ... import safetensors_header
from ...compress.needs import ExportError
from .choice import ADAPTER, INDEX, Saved

BLOCK_BYTES, SAMPLE_BYTES, SAMPLES = 8 << 20, 1 << 12, 8
# The names that PyTorch's layers give their parameters, such as weight_ih_l0 or in_proj_bias.
PARAMETER = re.compile(r"(^|\.)((weight|bias)(_\w+|\.original\d*)?|\w+_(weight|bias))$")
STATISTICS = ("running_mean", "running_var")    # as in export/script.c
# By type: its 16-bit words, and the exponent's bits in the last one.
EXPONENTS = {"F64": (4, 0x7FF0), "F32": (2, 0x7F80), "BF16": (1, 0x7F80), "F16": (1, 0x7C00)}


def _header(path: Path) -> safetensors_header.Header:
    with path.open("rb") as file:
        header = safetensors_header.decode(file.read)
    if max((each.offset + each.size_bytes for each in header.tensors.values()),
           default=0) != path.stat().st_size:
        raise ValueError(f"{path.name} is empty, or does not end with its last tensor")
    return header


def _join_shards(index: Path, into: Path) -> None:
    places = json.loads(index.read_bytes())["weight_map"]
    shards = {name: index.with_name(name) for name in places.values()}
    headers = {name: _header(path) for name, path in shards.items()}
    entries = {name: headers[shard].tensors[name] for name, shard in places.items()}
    rows = sorted(entries.items(),      # the widest types first, which aligns all
                  key=lambda row: -row[1].size_bytes // max(math.prod(row[1].shape), 1))
    with into.open("wb") as out:
        out.write(safetensors_header.encode(
            ((name, each.dtype, each.shape, each.size_bytes) for name, each in rows),
            {"format": "pt"}))
        for name, each in rows:
            with shards[places[name]].open("rb") as file:
                file.seek(each.offset)
                for left in range(each.size_bytes, 0, -BLOCK_BYTES):
                    out.write(file.read(min(left, BLOCK_BYTES)))
    for path in (index, *index.parent.glob("*-of-*.safetensors")):
        path.unlink()


def as_one_file(saved: Saved, top: Path) -> Path:
    """In place. Returns the file, which has the name that a published folder gives it."""
    path = top / saved.path
    weights = path.with_name(ADAPTER if saved.kind == "adapter" else "model.safetensors")
    try:
        if saved.path.endswith(INDEX):
            _join_shards(path, weights)
        else:
            _header(path)
            path.rename(weights)
    except (ValueError, KeyError, TypeError, AttributeError, FileNotFoundError) as why:
        raise ExportError(f"{saved.path} in checkpoint.folder is incomplete or damaged "
                          f"({type(why).__name__}: {why}). For another save, let export.script "
                          'return {"weights": PATH}') from None
    return weights


def _kinds(data: bytes, dtype: str) -> set[str]:
    """Returns which of "finite", "infinite" and "NaN" occur among the elements."""
    count, bits = EXPONENTS[dtype]
    sizes = {word & 0x7FFF for word in memoryview(data).cast("H")[count - 1::count]}
    return {"finite" if size < bits else "infinite" if size == bits else "NaN" for size in sizes}


def _samples(file: BinaryIO, tensor: safetensors_header.Entry) -> Iterator[set[str]]:
    """Gives the kinds of the elements in a few pieces, from the tensor's start to its end."""
    # All pieces have one length, because a short last piece could hold only a masked row.
    length_bytes = min(tensor.size_bytes, SAMPLE_BYTES)
    element_bytes = 2 * EXPONENTS[tensor.dtype][0]
    last = (tensor.size_bytes - length_bytes) // element_bytes
    for first in sorted({n * last // (SAMPLES - 1) for n in range(SAMPLES)}):
        file.seek(tensor.offset + first * element_bytes)
        yield _kinds(file.read(length_bytes), tensor.dtype)


def _broken(name: str) -> ExportError:
    return ExportError(f"'{name}' is NaN or infinite, so the saved model is broken. For another "
                       'save, let export.script return {"weights": PATH}')


def check_finite(weights: Path) -> None:
    """Refuses a model that has diverged, or whose norm layers have spoiled running statistics.

    After a divergence, whole rows are NaN. Single elements may be a mask, or never be used.
    A file does not mark its placeholders, so only a tensor's name or size shows that it matters.
    """
    tensors = _header(weights).tensors
    floats = {name: each for name, each in tensors.items()
              if each.dtype in EXPONENTS and each.size_bytes}
    nan_bytes: dict[str, float] = {}
    with weights.open("rb") as file:
        for name, each in floats.items():
            layer, dot, key = name.rpartition(".")
            if key in STATISTICS and f"{layer}{dot}num_batches_tracked" in tensors:
                file.seek(each.offset)
                if _kinds(file.read(each.size_bytes), each.dtype) != {"finite"}:
                    raise _broken(name)
                continue
            samples = list(_samples(file, each))
            spoiled = [kinds for kinds in samples if "finite" not in kinds]
            # Under other names, infinity is usual: in a mask, or as a minimum not yet observed.
            nan_count = sum("NaN" in kinds for kinds in spoiled)
            if (spoiled and key == "weight") or (nan_count and PARAMETER.search(name)):
                raise _broken(name)
            nan_bytes[name] = each.size_bytes * nan_count / len(samples)
    if 2 * sum(nan_bytes.values()) > sum(each.size_bytes for each in floats.values()):
        raise _broken(max(nan_bytes, key=nan_bytes.__getitem__))


def sha256_of(path: Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while block := file.read(BLOCK_BYTES):
            digest.update(block)
    return digest.hexdigest()
