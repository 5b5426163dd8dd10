"""Turns the unpacked files of a model into a folder with one safetensors file. No torch."""
from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from ...common.size_text import size_text
from ...compress.needs import ExportError
from .choice import ADAPTER, Saved
from .saves import tensors
from .saves.tensors import Tensor
from .source import Source, Weights, naming

BLOCK_BYTES = 8 << 20
FREE_SHARE = 0.5
# In a folder, because servers such as vLLM load each safetensors file beside the weights.
EXTRAS, VALUES = "extras", "values.safetensors"


def _write(saved: Saved, found: Mapping[str, Tensor], path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    # The export is on by default, and the run's last files need room too.
    size_bytes = sum(each.size_bytes for each in found.values())
    free_bytes = shutil.disk_usage(path.parent).free
    if size_bytes > FREE_SHARE * free_bytes:
        raise ExportError(f"the weights of {saved.path} have {size_text(size_bytes)}, and "
                          f"{path.parent} has only {size_text(free_bytes)} free. Make room for "
                          "twice the weights, and run `viaduct export RUN`")
    with naming(saved.path), path.open("wb") as out:
        out.writelines(tensors.encoded(found))


def unpack(source: Source, saved: Saved, weights: Weights, top: Path) -> Path:
    """Returns the file of the weights, which has the name that a published folder gives it."""
    source.copy.unpack(top, lambda path: path in source.files and saved.needs(path)
                       and (weights.is_file or not saved.holds_weights(path)))
    path = (top / saved.path).with_name(ADAPTER if saved.kind == "adapter" else "model.safetensors")
    if weights.is_file:
        (top / saved.path).rename(path)
    else:
        _write(saved, weights.tensors, path)
    return path


def unpack_extras(saved: Saved, extras: Mapping[str, Tensor], weights: Path) -> None:
    if extras:
        _write(saved, extras, weights.with_name(EXTRAS) / VALUES)


def unpack_named(source: Source, paths: Collection[str], weights: Path) -> None:
    """Unpacks these files, with their paths, below the folder of the extras."""
    if VALUES in paths and (weights.with_name(EXTRAS) / VALUES).exists():
        raise ExportError(f"`files` of export.script names {VALUES}, which is the export's own")
    if paths:
        weights.with_name(EXTRAS).mkdir(exist_ok=True)
        source.copy.unpack(weights.with_name(EXTRAS), set(paths).__contains__)


def add_extras(weights: Path, top: Path, answer: Mapping[str, Any]) -> None:
    """Copies the extras to each model of the answer, since each may be served by itself."""
    extras, names = weights.with_name(EXTRAS), {each["folder"] for each in answer.get("models", ())}
    for folder in filter(Path.is_dir, (top / name for name in {"float", *names})):
        for path in filter(Path.is_file, extras.rglob("*")):
            copy = folder / EXTRAS / path.relative_to(extras)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(path, copy)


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
