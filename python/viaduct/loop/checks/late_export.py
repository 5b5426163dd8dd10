"""Finds a run.export(...) behind the loop, which would fail only when the training is over."""
from __future__ import annotations

import ast
import sys
import warnings
from collections.abc import Collection

from . import callers


def _calls_export(node: ast.AST, names: Collection[str]) -> bool:
    return (isinstance(node, ast.Expr) and isinstance(node.value, ast.Call)
            and ast.unparse(node.value.func) in [f"{name}.export" for name in names])


def in_source(source: str, line: int, names: Collection[str]) -> int:
    """The line of a call without a condition behind this loop, or 0. names: those of the run."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")     # Python has shown them when it ran the file
            tree = ast.parse(source)
    except (SyntaxError, ValueError):
        return 0
    for node in ast.walk(tree):
        body = getattr(node, "body", None)
        if isinstance(body, list) and any(
                isinstance(each, ast.For) and each.lineno == line for each in body):
            return next((each.lineno for each in body
                         if each.lineno > line and _calls_export(each, names)), 0)
    return 0


def check(run: object) -> None:
    """When the script enters a loop."""
    frame = sys._getframe()
    while frame.f_back and callers.module_of(frame).startswith(("viaduct.", "tqdm")):
        frame = frame.f_back
    if "export" not in frame.f_code.co_names:
        return
    names = [name for name, value in {**frame.f_globals, **frame.f_locals}.items() if value is run]
    if line := in_source(callers.source_of(frame), frame.f_lineno, names):
        raise RuntimeError(f"run.export(...) in line {line} comes after the first step, but the "
                           "export runs the script only that far. Move it before the loop.")
