"""Finds the flags that a signal's handler raises. No torch.

A program may look at such a flag only after an epoch. If the flag is still raised at the exit, it
is evidence that the signal has ended the training. `running = False` raises a flag too.
"""
from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import sys
import time
import types
from collections.abc import Callable, Hashable, Iterator, Mapping
from typing import Any

DEPTH, WIDTH, VALUES_MAX = 3, 256, 20_000      # of the search, which runs inside the handler
TIME_S = 3600       # a number that is so near to a clock's reading may be a time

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


def _is_a(value: object, module: str, name: str) -> bool:
    return type(value) is getattr(sys.modules.get(module), name, None)


def _content(value: Any) -> Any:
    """Returns the value in a holder of one value. It takes no lock, and waits for no GPU."""
    with contextlib.suppress(Exception):    # torch.compile refuses real tensors while it traces
        if type(value) is types.CellType:
            value = value.cell_contents
        if _is_a(value, "multiprocessing.synchronize", "Event"):
            return not value._flag._semlock._is_zero()
        if _is_a(value, "multiprocessing.sharedctypes", "Synchronized"):
            return value.get_obj().value
        if _is_a(value, "torch", "Tensor") and value.is_cpu and value.numel() == 1:
            number = value.item()   # the program may add up the flags of all ranks in place
            return int(number.real >= 1 and not number.real % 1)
    return value


def _walk(handler: object) -> Iterator[tuple[tuple[Hashable, ...], object]]:
    level: Values = {(): handler}
    for _ in range(DEPTH + 1):
        below: Values = {}
        for path, value in level.items():
            for name, part in list(_parts(value).items())[:WIDTH]:
                below[(*path, name)] = _content(part)
                yield (*path, name), _content(part)
        level = below


def _is_time(value: float) -> bool:
    return value > 1 and any(abs(value - now) < TIME_S for now in (time.time(), time.monotonic()))


def raised(handler: Callable[..., object], number: int) -> set[tuple[Hashable, ...]]:
    """Returns each bool, 1, number of that signal, text and float, after the path to it."""
    found: set[tuple[Hashable, ...]] = set()
    for path, value in itertools.islice(_walk(handler), VALUES_MAX):
        if value is False or (issubclass(type(value), int) and value in (1, number)):
            found.add((*path, bool(value)))
        elif type(value) in (str, float) and value:
            found.add((*path, (value,)))
    return found


def new(before: set[tuple[Hashable, ...]], after: set[tuple[Hashable, ...]],
        has_saved: bool) -> set[tuple[Hashable, ...]]:
    """Returns the flags that a handler has raised. One that saves also notes names and times."""
    had_value = {each[:-1] for each in before}

    def is_flag(path: tuple[Hashable, ...], value: Any) -> bool:
        return type(value) is bool or not has_saved and (
            type(value[0]) is str or (path not in had_value and _is_time(value[0])))

    return {each for each in after - before if is_flag(each[:-1], each[-1])}
