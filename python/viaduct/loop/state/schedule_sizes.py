"""Finds the numbers from which a schedule's function computes, without calling it."""
from __future__ import annotations

import functools
import types
from collections.abc import Iterable, Iterator
from typing import Any

DEPTH_MAX = 4
MILESTONES_MAX = 8


def sizes_in(value: Any, names: Iterable[str] = (), depth: int = 0) -> Iterator[int]:
    """The numbers that a function can reach. names: the attributes that it reads."""
    inner: list[Any] = []
    if type(value) in (int, float):
        if 1e-12 < abs(value) < 1e12 and abs(value) != 1:       # a slope is one over a length
            yield round(max(abs(value), 1 / abs(value)))
    elif type(value).__name__ in ("list", "ndarray") and getattr(value, "ndim", 1) == 1:
        inner = list(value) if len(value) <= MILESTONES_MAX else [len(value)]   # a table of rates
    elif isinstance(value, functools.partial):
        inner = [*value.args, *value.keywords.values()]
    elif isinstance(value, types.MethodType):
        inner = [value.__func__, value.__self__]
        names = getattr(getattr(value, "__code__", None), "co_names", ())
    elif isinstance(value, types.FunctionType):
        code = value.__code__
        names = [*code.co_names, *(each for each in code.co_consts if type(each) is str)]
        inner = [*code.co_consts, *(value.__defaults__ or ()), *map(value.__globals__.get, names),
                 *(cell.cell_contents for cell in value.__closure__ or ()
                   if _is_filled(cell))]
    elif hasattr(type(value), "planned_length"):        # the function takes len() of a loader
        inner = [value.planned_length()]
    elif not isinstance(value, types.ModuleType):
        fields = value if type(value) is dict else getattr(value, "__dict__", {})
        inner = [fields.get(name) for name in names]
    for each in inner if depth < DEPTH_MAX else ():
        yield from sizes_in(each, names, depth + 1) if each is not None else ()


def _is_filled(cell: types.CellType) -> bool:
    try:
        return cell.cell_contents is not None
    except ValueError:
        return False
