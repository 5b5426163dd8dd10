"""Finds the random generators that a data set has of its own. The run cannot seed them."""
from __future__ import annotations

import collections
import functools
import itertools
import random
import sys
import types
from collections.abc import Iterator, Mapping
from typing import Any

import torch

OBJECTS_MAX = 5000
ITEMS_MAX = 32      # of each list or dict: a long one holds samples
METHODS = ("__getitem__", "__getitems__", "__call__", "forward")


def _is_own(value: Any) -> bool:
    numpy: Any = sys.modules.get("numpy.random")
    if isinstance(value, torch.Generator):
        return value is not torch.default_generator and value.device.type == "cpu"
    if isinstance(value, random.Random):
        shared = getattr(random.random, "__self__", None)
        return value is not shared and not isinstance(value, random.SystemRandom)
    return bool(numpy) and isinstance(value, (numpy.Generator, numpy.RandomState)) and (
        value is not getattr(numpy.rand, "__self__", None))


def _children(path: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, (list, tuple, dict)):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        yield from ((f"{path}[{key!r}]", item) for key, item in itertools.islice(items, ITEMS_MAX))
    elif isinstance(value, functools.partial):
        yield from ((path, item) for item in (value.func, value.args, value.keywords))
    elif isinstance(value, types.MethodType):
        yield from ((path, value.__self__), (path, value.__func__))
    elif isinstance(value, types.FunctionType):
        code, known = value.__code__, value.__globals__
        yield from ((name, known[name]) for name in code.co_names if name in known)
        for name, cell in zip(code.co_freevars, value.__closure__ or ()):
            try:
                yield name, cell.cell_contents
            except ValueError:      # not yet assigned
                continue
    elif not isinstance(value, (type, types.ModuleType, torch.Tensor)):
        own = getattr(value, "__dict__", {})
        yield from ((f"{path}.{name}", item) for name, item in own.items())
        yield from ((f"{path}.{name}", item) for name, item in vars(type(value)).items()
                    if name in METHODS or _is_own(item))


def find(roots: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Each with the way to it, such as dataset.transform.rng."""
    waiting, found = collections.deque(roots.items()), []
    seen: dict[int, Any] = {}       # keeps each alive, so that no id is used twice
    while waiting and len(seen) < OBJECTS_MAX:
        path, value = waiting.popleft()
        if id(value) in seen or isinstance(value, (str, bytes, int, float, type(None))):
            continue
        seen[id(value)] = value
        if _is_own(value):
            found.append((path, value))
        else:
            waiting.extend(_children(path, value))
    return found


def reseed(generator: Any, seed: int) -> None:
    """In place."""
    if isinstance(generator, torch.Generator):
        generator.manual_seed(seed)
    elif hasattr(generator, "bit_generator"):
        generator.bit_generator.state = type(generator.bit_generator)(seed).state
    else:
        generator.seed(seed)
