"""The record as plain data. docs/manual/file-formats.md has the format.

The record has shapes, settings and hashes, and no outputs. A forward pass needs samples and
collectives, and can change the training.
"""
from __future__ import annotations

import json
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

from .settings import harmless

VERSION = 1
BYTES_MAX, LOOKS_MAX, DIMENSIONS_MAX = 128 << 20, 8, 64
# The roles of tensors. A state_dict() lacks only the last.
TRAINED = "trained"
MOVING = "moving"       # no optimizer has it, but it changes: a running statistic, or an average
FROZEN, BUFFER = "frozen", "buffer"
PACKED = "packed"       # frozen, in a quantized layer
DERIVED = "derived"     # a buffer that is not persistent
ROLES = TRAINED, MOVING, FROZEN, BUFFER, PACKED, DERIVED
Shape = tuple[int, ...]


class Value(NamedTuple):
    """Of a rank's part of a tensor. The hashes of the parts add up to that of the whole."""

    first: Shape
    elements: int
    hash: int
    norm: float | None      # only of a buffer


class Tensor(NamedTuple):
    shape: Shape
    dtype: str
    role: str
    optimizer: int = 0      # its number in the process
    twin: str = ""          # the first name of a tied tensor
    value: Value | None = None


class Pretrained(NamedTuple):
    """A model of transformers."""

    kind: str       # the name of its class
    config: dict[str, Any]
    generation: dict[str, Any]


class Settings(NamedTuple):
    """The keys of the maps are the modules' prefixes, such as "" and "model.head."."""

    layers: dict[str, dict[str, Any]]
    pretrained: dict[str, Pretrained]
    adapters: list[str]
    active: list[str]


class Model(NamedTuple):
    tensors: dict[str, Tensor]
    settings: Settings
    is_guess: bool = False      # no optimizer has its parameters, but one may have copies
    is_rounded: bool = False    # by merges that were undone; the values are those from before


class Look(NamedTuple):
    """The models of a rank from that step on."""

    step: int
    until: int      # the last step at which it was seen, or -1 for the newest look
    models: list[Model]     # the newest first


class Record(NamedTuple):
    rank: int
    looks: list[Look]
    marks: list[float]      # of its trained weights, at the first and at the last look


def encode(value: Record | Settings) -> bytes:
    return json.dumps([VERSION, value], separators=(",", ":"), allow_nan=False).encode()


def _row(value: Any, *kinds: Any) -> list[Any]:
    if not (isinstance(value, list) and len(value) == len(kinds)
            and all(map(isinstance, value, kinds))):
        raise ValueError("a field has the wrong type")
    return value


def _all(values: Sequence[Any], kind: type) -> list[Any]:
    return _row(values, *[kind] * len(values))


def _shape(values: list[Any]) -> Shape:
    if len(values) > DIMENSIONS_MAX or not all(0 <= each < 1 << 62 for each in _all(values, int)):
        raise ValueError("a shape is out of range")
    return tuple(values)


def _number(value: float | None) -> float | None:
    return value if value is not None and math.isfinite(value) else None


def _tensor(row: Any) -> Tensor:
    shape, dtype, role, optimizer, twin, value = _row(row, list, str, str, int, str, object)
    if role not in ROLES:
        raise ValueError("a role is unknown")
    if value is not None:
        first, elements, hash_, norm = _row(value, list, int, int, (float, type(None)))
        value = Value(_shape(first), elements, hash_, _number(norm))
    return Tensor(_shape(shape), dtype, role, optimizer, twin, value)


def _pretrained(row: Any) -> Pretrained:
    kind, config, generation = _row(row, str, dict, dict)
    return Pretrained(kind, harmless(config), harmless(generation))


def _settings(row: Any) -> Settings:
    layers, pretrained, adapters, active = _row(row, dict, dict, list, list)
    _all(list(layers.values()), dict)
    return Settings({prefix: harmless(each) for prefix, each in layers.items()},
                    {prefix: _pretrained(each) for prefix, each in pretrained.items()},
                    _all(adapters, str), _all(active, str))


def _model(row: Any) -> Model:
    tensors, settings, *flags = _row(row, dict, list, bool, bool)
    return Model({name: _tensor(each) for name, each in tensors.items()}, _settings(settings),
                 *flags)


def _look(row: Any) -> Look:
    step, until, models = _row(row, int, int, list)
    return Look(step, until, list(map(_model, models)))


def _content(data: bytes) -> Any:
    if len(data) > BYTES_MAX:
        raise ValueError(f"it has more than {BYTES_MAX} bytes")
    try:
        version, content = _row(json.loads(data), int, list)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    if version != VERSION:
        raise ValueError(f"it has the version {version}, which a newer Viaduct has written")
    return content


def decode(data: bytes) -> Record:
    """Raises ValueError."""
    rank, looks, marks = _row(_content(data), int, list, list)
    if not 0 < len(looks) <= LOOKS_MAX:
        raise ValueError("the number of its looks is out of range")
    return Record(rank, list(map(_look, looks)), _all(marks, float))


def decode_settings(data: bytes) -> Settings:
    """Raises ValueError."""
    return _settings(_content(data))
