"""Finds `if step >= limit: break` in the loops that the script is in."""
from __future__ import annotations

import ast
import math
import re
import sys
import warnings
from collections.abc import Iterator, Mapping
from types import FrameType

from . import callers

COUNTER = re.compile(r"step|iter|update|batch|idx|\b(i|it|n)\b", re.IGNORECASE)
PATIENCE = re.compile(r"patience|since|without|improv|bad|best|loss", re.IGNORECASE)
UNKNOWN = 1


def _value(node: ast.expr, names: Mapping[str, object]) -> object:
    """Of a constant, a name or its attribute. It runs no code of the script."""
    if isinstance(node, ast.Attribute):
        return getattr(_value(node.value, names), "__dict__", {}).get(node.attr, UNKNOWN)
    if isinstance(node, ast.Name):
        return names.get(node.id, UNKNOWN)
    return node.value if isinstance(node, ast.Constant) else UNKNOWN


def _exits(body: list[ast.stmt]) -> Iterator[ast.expr]:
    """The conditions under which this body leaves its loop."""
    for node in body:
        if isinstance(node, ast.If) and isinstance(node.body[-1], (ast.Break, ast.Return)):
            yield node.test
        if isinstance(node, (ast.If, ast.With, ast.Try)):
            yield from _exits([*node.body, *getattr(node, "orelse", [])])


def _is_limit(node: ast.AST, names: Mapping[str, object]) -> bool:
    if not isinstance(node, ast.Compare) or not isinstance(node.ops[0], (ast.GtE, ast.Gt, ast.Eq)):
        return False
    limit, text = _value(node.comparators[0], names), ast.unparse(node)
    return (isinstance(limit, (int, float)) and 0 < limit < math.inf
            and bool(COUNTER.search(text)) and not PATIENCE.search(text))


def in_source(source: str, line: int, names: Mapping[str, object]) -> bool:
    """Whether a loop around this line has a limit that is set."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")     # Python has shown them when it ran the file
            tree = ast.parse(source)
    except (SyntaxError, ValueError):
        return False
    return any(_is_limit(node, names) for loop in ast.walk(tree)
               if isinstance(loop, (ast.For, ast.While))
               and loop.lineno <= line <= (loop.end_lineno or 0)
               for test in _exits(loop.body) for node in ast.walk(test))


def in_callers() -> bool:
    """Up to the script's module, which a launcher or a test may have called."""
    frame: FrameType | None = sys._getframe()
    while frame:
        if callers.role_of(callers.module_of(frame)) == callers.OWN and in_source(
                callers.source_of(frame), frame.f_lineno, {**frame.f_globals, **frame.f_locals}):
            return True
        frame = None if frame.f_code.co_name == "<module>" else frame.f_back
    return False
