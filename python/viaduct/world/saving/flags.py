"""Finds the flags that a signal's handler raises. No torch.

A program may look at such a flag only after an epoch. If the flag is still raised at the exit, it
is evidence that the signal has ended the training. `running = False` raises a flag too.
"""
from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import types
from collections.abc import Callable, Hashable, Iterator, Mapping
from typing import Any

DEPTH, WIDTH, VALUES_MAX = 3, 256, 20_000      # of the search, which runs inside the handler

Values = dict[tuple[Hashable, ...], object]


def _parts(value: Any) -> Mapping[Any, Any]:
    """Returns what a value refers to, without running any code of the program."""
    kind = type(value)
    if kind is types.FunctionType:
        names = value.__code__.co_names
        found = {name: value.__globals__.get(name) for name in names}
        for name, module in found.items():
            if type(module) is types.ModuleType:
                found[name] = {each: vars(module).get(each) for each in names}
        bound = (*(value.__closure__ or ()), *(value.__defaults__ or ()))
        return {**dict(enumerate(bound)), **(value.__kwdefaults__ or {}), **found}
    if kind is types.MethodType:
        return {**_parts(value.__func__), "self": value.__self__}
    if kind is functools.partial:
        return {**_parts(value.func), "args": value.args, "keywords": value.keywords}
    if issubclass(kind, dict):
        return dict(itertools.islice(dict.items(value), WIDTH))
    if kind in (list, tuple):
        return dict(enumerate(value[:WIDTH]))
    if issubclass(kind, (types.ModuleType, logging.Logger)):    # a logger caches True for a level
        return {}
    call = vars(kind).get("__call__")
    return {**(_parts(call) if type(call) is types.FunctionType else {}), **_attributes(value)}


def _attributes(value: Any) -> dict[str, Any]:
    found: dict[str, Any] = {}
    with contextlib.suppress(AttributeError):
        found.update(object.__getattribute__(value, "__dict__"))
    if "__slots__" in (members := vars(type(value))):
        for name, slot in list(members.items()):
            if type(slot) is types.MemberDescriptorType:
                with contextlib.suppress(AttributeError):
                    found[name] = slot.__get__(value)
    return found


def _content(value: Any) -> Any:
    try:
        return value.cell_contents if type(value) is types.CellType else value
    except ValueError:
        return None


def _walk(handler: object) -> Iterator[tuple[tuple[Hashable, ...], object]]:
    level: Values = {(): handler}
    for _ in range(DEPTH + 1):
        below: Values = {}
        for path, value in level.items():
            for name, part in list(_parts(value).items())[:WIDTH]:
                below[(*path, name)] = _content(part)
                yield (*path, name), _content(part)
        level = below


def raised(handler: Callable[..., object], number: int) -> set[tuple[Hashable, ...]]:
    """Returns each bool, 1 and number of that signal, after the path from the handler to it."""
    return {(*path, bool(value)) for path, value in itertools.islice(_walk(handler), VALUES_MAX)
            if value is False or (issubclass(type(value), int) and value in (1, number))}
