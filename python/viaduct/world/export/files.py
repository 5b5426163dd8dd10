"""Turns the unpacked files of a model into a folder with one safetensors file. No torch."""
from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import shutil
from collections.abc import Collection
from pathlib import Path

from ... import safetensors_header
from ...compress.needs import ExportError
from .choice import ADAPTER, INDEX, Saved
from .saves import tensors
from .source import Source, naming

BLOCK_BYTES = 8 << 20
FREE_SHARE = 0.5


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


def _published(saved: Saved, top: Path) -> Path:
    return (top / saved.path).with_name(ADAPTER if saved.kind == "adapter" else "model.safetensors")


def as_one_file(saved: Saved, top: Path) -> Path:
    """In place. Returns the file, which has the name that a published folder gives it."""
    path, weights = top / saved.path, _published(saved, top)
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


def unpack(source: Source, saved: Saved, top: Path, own: Collection[str]) -> tuple[Path, list[str]]:
    """Returns the file of the weights, and the entries of the save that are not in that file.

    own: the names of the model, if it is known.
    """
    is_plain = not saved.is_pickled and saved.entry is None
    source.copy.unpack(top, lambda path: path in source.files and saved.needs(path)
                       and (is_plain or not saved.holds_weights(path)))
    if is_plain:
        return as_one_file(saved, top), []
    weights, path = source.weights(saved, own), _published(saved, top)
    path.parent.mkdir(parents=True, exist_ok=True)
    # The export is on by default, and the run's last files need room too.
    size_bytes = sum(each.size_bytes for each in weights.tensors.values())
    free_bytes = shutil.disk_usage(top).free
    if size_bytes > FREE_SHARE * free_bytes:
        raise ExportError(f"the weights of {saved.path} have {size_bytes / 1e9:.1f} GB, and {top} "
                          f"has only {free_bytes / 1e9:.1f} GB free. Make room for twice the "
                          "weights, and run `viaduct export RUN`")
    with naming(saved.path), path.open("wb") as out:
        tensors.write(weights.tensors, out)
    return path, weights.left_out


def publish(folder: Path, into: Path) -> None:
    """Moves the files. They get the mode of new files, since a server may run as another user."""
    umask = os.umask(0o077)
    os.umask(umask)
    into.mkdir(exist_ok=True)
    for path in folder.iterdir():
        if path.is_file() and path.name != "modules.json":      # it names other folders
            with contextlib.suppress(OSError):      # some file systems have no modes
                path.chmod(0o666 & ~umask)
            path.rename(into / path.name)


def sha256_of(path: Path) -> str:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while block := file.read(BLOCK_BYTES):
            digest.update(block)
    return digest.hexdigest()
