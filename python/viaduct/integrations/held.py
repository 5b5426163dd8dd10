"""What a framework's objects hold one level down: meters, generators and changed settings."""
from __future__ import annotations

import collections
import copy
import itertools
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch

from ..adapter import has_state
from .torch_objects import is_stateful

SCALARS = (type(None), bool, int, float, str)
CONTAINERS = (dict, list, tuple, collections.deque)
FRAMEWORKS = ("builtins", "torch", "transformers", "accelerate", "trl", "peft", "viaduct",
              "lightning", "lightning_fabric", "pytorch_lightning")
MAX_ITEMS, MAX_DEPTH = 64, 4
MAX_FIRST_NUMBERS = 4096    # more are a table or a model's weights, which each seal would copy


def _leaves(value: Any, depth: int = MAX_DEPTH) -> Iterator[Any]:
    if depth and type(value) in CONTAINERS:
        for item in itertools.chain(value, value.values() if isinstance(value, dict) else ()):
            yield from _leaves(item, depth - 1)
    else:
        yield value


def _numbers(value: object) -> float:
    """How many it has. Infinite if a seal cannot take it."""
    return float(sum(
        1 if type(leaf) in SCALARS else
        leaf.numel() if type(leaf) is torch.Tensor and not leaf.is_meta else
        leaf.size if type(leaf).__module__ == "numpy" and hasattr(leaf, "dtype")
        and leaf.dtype.kind in "biuf" else float("inf") for leaf in _leaves(value)))


def _is_short(value: object) -> bool:
    """Without a walk through all of a large table."""
    return not any(True for _ in itertools.islice(_leaves(value), MAX_FIRST_NUMBERS, None))


def _is_flat(value: Any) -> bool:
    """The usual values, which each seal meets. This test is much faster than _leaves."""
    return type(value) in SCALARS or (
        type(value) in (list, collections.deque) and set(map(type, value)).issubset(SCALARS))


def _is_scalars(value: object) -> bool:
    return _is_flat(value) or all(type(leaf) in SCALARS for leaf in _leaves(value))


def is_meter(value: object) -> bool:
    """An object without state_dict() that has nothing but a few plain values."""
    kind = type(value)
    return (kind.__module__.lstrip("_").partition(".")[0] not in FRAMEWORKS
            and bool(kind.__dictoffset__) and not hasattr(kind, "__getitem__")
            and not hasattr(kind, "__iter__") and not has_state(value)
            and _is_short(vars(value)) and _numbers(vars(value)) <= MAX_FIRST_NUMBERS)


def _is_generator(value: object) -> bool:
    return type(value).__module__.startswith(("random", "numpy", "torch._C")) and (
        has_state(value) and not is_stateful(value))


def _fields(value: Any) -> Any:
    return value if isinstance(value, dict) else vars(value)


class Held:
    """Only what the training has changed is saved, so a resume may have other settings.

    owners: of meters and generators. settings: objects or dicts, with the names that count.
    """

    def __init__(self, owners: Mapping[str, object],
                 settings: Mapping[str, tuple[object, Collection[str]]]) -> None:
        self._owners, self._settings = owners, settings
        # A collator runs ahead of the steps.
        self._places = {(name, key, index): type(item) for name, owner in owners.items()
                        for key, value in vars(owner).items() if key != "data_collator"
                        for index, item in self._items(value).items()
                        if _is_generator(item) or is_meter(item)}
        self._first = {(path, key): copy.deepcopy(value)
                       for path, key, value in self._values() if _is_scalars(value)}

    @staticmethod
    def _items(value: Any) -> dict[Any, object]:
        if type(value) in CONTAINERS and len(value) <= MAX_ITEMS:
            return value if isinstance(value, dict) else dict(enumerate(value))
        return {"": value}

    def _objects(self) -> dict[str, object]:
        """Of this moment, because an epoch may begin with a new meter."""
        found = {}
        for (name, key, index), kind in self._places.items():
            item = self._items(vars(self._owners[name]).get(key)).get(index)
            if type(item) is kind:
                found[f"{name}.{key}.{index}"] = item
        return found

    def _values(self) -> Iterator[tuple[str, str, object]]:
        for path, item in self._objects().items():
            for key, value in {"": item}.items() if _is_generator(item) else vars(item).items():
                if value is item or _is_flat(value) or _numbers(value) < float("inf"):
                    yield path, key, value
        for path, (item, names) in self._settings.items():
            fields = _fields(item)
            yield from ((path, key, fields[key]) for key in names
                        if key in fields and _is_scalars(fields[key]))

    def kept_objects(self) -> list[object]:
        return [*self._objects().values(), *(item for item, _ in self._settings.values())]

    def save(self) -> dict[str, dict[str, object]]:
        changed: dict[str, dict[str, object]] = {}
        for path, key, value in self._values():
            if not ((path, key) in self._first and _is_scalars(value)
                    and self._first[path, key] == value):
                self._first.pop((path, key), None)
                changed.setdefault(path, {})[key] = value
        return changed

    def load(self, saved: Mapping[str, Mapping[str, object]]) -> None:
        """The run has restored the generators in place."""
        objects = {**self._objects(), **{path: pair[0] for path, pair in self._settings.items()}}
        for path in saved.keys() & objects.keys():
            for key in filter(None, saved[path]):
                self._first.pop((path, key), None)
                fields, value = _fields(objects[path]), saved[path][key]
                if type(value) is list and type(fields.get(key)) is list:
                    fields[key][:] = value      # the script may hold it too
                else:
                    fields[key] = value


def numbers_of(settings: object, but: Collection[str] = ()) -> tuple[object, list[str]]:
    """For Held: all settings that are numbers or short lists. A flag may stand for a file."""
    return settings, [
        key for key, value in _fields(settings).items() if type(key) is str and key not in but
        and (type(value) in (int, float) or (type(value) is list and len(value) <= MAX_ITEMS))]
