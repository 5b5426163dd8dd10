"""The size of a model without its weights, for `viaduct plan --model`.

usage: python -m viaduct.shapes PATH
Prints one line: "ok PARAMETERS TENSORS" or "error TEXT".
"""
from __future__ import annotations

import json
import math
import os
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from . import console, safetensors_header
from .errors import ViaductError

MAX_JSON_BYTES = 100_000_000
MAX_DIMS, MAX_ELEMENTS = 64, 1 << 50
FLOATS = ("F64", "F32", "F16", "BF16", "F8_E4M3", "F8_E5M2")
MALFORMED = (AttributeError, LookupError, RecursionError, TypeError, ValueError)
QUANTIZED = ("is quantized, so its shapes do not tell what is trained; give the number of trained "
             "parameters instead, such as --model 200M")


def _json(path: Path) -> Any:
    if path.stat().st_size > MAX_JSON_BYTES:
        raise ValueError("it is too large")
    return json.loads(path.read_bytes())


def _elements(shape: Sequence[int]) -> int:
    if len(shape) > MAX_DIMS or any(type(n) is not int or n < 0 for n in shape):
        raise ValueError("a shape is out of range")
    return math.prod(shape)


def _header(path: Path) -> list[int]:
    """The file may end after its header."""
    with open(path, "rb") as file:
        try:
            tensors = safetensors_header.decode(file.read, only_shapes=True).tensors
        except ValueError as why:
            raise ValueError(f"{path.name}: {why}") from None
    sizes = [(math.prod(t.shape), t.dtype in FLOATS) for t in tensors.values()]
    if 10 * sum(n for n, is_float in sizes if not is_float) > sum(n for n, _ in sizes):
        raise ViaductError(f"{path} {QUANTIZED}")
    return [n for n, is_float in sizes if is_float]


def _headers(paths: Iterable[Path]) -> list[int]:
    return [n for path in paths for n in _header(path)]


def _from_index(path: Path, index: dict[str, Any]) -> list[int]:
    files = [path.with_name(name) for name in sorted(set(index["weight_map"].values()))]
    if all(file.exists() for file in files):
        return _headers(files)
    if path.with_name("config.json").exists():
        return sizes_of(path.with_name("config.json"))
    total, count = index.get("metadata", {}).get("total_parameters"), len(index["weight_map"])
    if total is None:
        raise ViaductError(f"{path} has no shapes; put config.json or the files that it lists "
                           "beside it, or give a number, such as --model 70B")
    return [_elements([total]), *[0] * (count - 1)]


def _from_config(path: Path, config: dict[str, Any]) -> list[int]:
    """Builds the model on the meta device, with the code of transformers only."""
    if "quantization_config" in config:
        raise ViaductError(f"{path} {QUANTIZED}")
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1")
    try:
        import torch
        import transformers
    except ImportError as why:
        raise ViaductError(f"a config.json needs PyTorch and transformers ({why}); install them, "
                           "or give a number, such as --model 70B") from None
    try:
        kind = getattr(transformers, config["architectures"][0])
        if not issubclass(kind, transformers.PreTrainedModel):
            raise TypeError(f"{kind.__name__} is no model")
        with torch.device("meta"):
            model = kind(kind.config_class.from_dict(config))
    except Exception as why:  # noqa: BLE001 - each model raises what it likes
        raise ViaductError(f"transformers cannot build the model of {path} ({why!r}); give its "
                           "safetensors files, or a number, such as --model 70B") from None
    return [parameter.numel() for parameter in model.parameters()]


def _in_folder(folder: Path) -> list[int]:
    if (folder / "model.safetensors.index.json").exists():
        return sizes_of(folder / "model.safetensors.index.json")
    files = sorted(folder.glob("*.safetensors"))
    if files:
        return _headers(files)
    if (folder / "config.json").exists():
        return sizes_of(folder / "config.json")
    raise ViaductError(f"{folder} has no safetensors file, index or config.json")


def _in_file(path: Path) -> list[int]:
    if path.suffix != ".json":
        return _header(path)
    document = _json(path)
    return (_from_index if "weight_map" in document else _from_config)(path, document)


def sizes_of(path: Path) -> list[int]:
    """The elements of each parameter."""
    try:
        sizes = _in_folder(path) if path.is_dir() else _in_file(path)
        if not 0 < sum(sizes) <= MAX_ELEMENTS:
            raise ValueError("the number of parameters is out of range")
    except OSError as why:
        raise ViaductError(f"cannot read {why.filename}: {why.strerror}") from None
    except MALFORMED as why:
        raise ViaductError(f"{path} is no safetensors file, index or config.json, or is damaged: "
                           f"{why!r}") from None
    return sizes


def main(path: str) -> None:
    """A failure is an answer too, so the exit code is 0."""
    try:
        sizes = sizes_of(Path(path))
        print("ok", sum(sizes), len(sizes))
    except ViaductError as why:
        print("error", *str(why).split())


if __name__ == "__main__":
    console.guard()
    main(sys.argv[1])
