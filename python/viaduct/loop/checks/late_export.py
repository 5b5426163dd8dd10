"""Finds a run.export(...) behind the loop, which would fail only when the training is over.

A call that may be late gets a notice at the join. One that is certain is refused at the loop.
"""
from __future__ import annotations

import ast
import os
import sys
import warnings
from collections.abc import Collection, Iterator
from types import FrameType

from . import callers


def _script_frame() -> FrameType:
    """Finds the code that has called Viaduct, also through a progress bar."""
    frame = sys._getframe()
    while frame.f_back and f"{callers.module_of(frame)}.".startswith(("viaduct.", "tqdm")):
        frame = frame.f_back
    return frame


def _loops(source: str | bytes) -> Iterator[tuple[ast.For, list[ast.stmt]]]:
    """Yields each loop, with the statements that follow it in its block."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")     # Python has shown them when it ran the file
            tree = ast.parse(source)
    except (SyntaxError, ValueError):
        return
    for node in ast.walk(tree):
        body = getattr(node, "body", None)
        if isinstance(body, list):
            yield from ((each, body[i + 1:]) for i, each in enumerate(body)
                        if isinstance(each, ast.For))


def _owner(node: ast.AST, *methods: str) -> str:
    """Names the object on which this node calls one of these methods, or returns nothing."""
    if (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)
            and node.func.attr in methods):
        return ast.unparse(node.func.value)
    return ""


def late_line(source: str | bytes) -> int:
    """Returns the line of any export behind a loop over run.epochs or run.steps, or 0."""
    for loop, behind in _loops(source):
        runs = {_owner(each, "epochs", "steps") for each in ast.walk(loop.iter)} - {""}
        for statement in behind if runs else ():
            for node in ast.walk(statement):
                if isinstance(node, ast.Call) and _owner(node, "export") in runs:
                    return node.lineno
    return 0


def certain_line(source: str, loop_line: int, names: Collection[str]) -> int:
    """Returns the line of an export without a condition behind this loop, or 0.

    names: the script's variables that hold the run.
    """
    behind = next((behind for loop, behind in _loops(source) if loop.lineno == loop_line), [])
    return next((each.lineno for each in behind
                 if isinstance(each, ast.Expr) and _owner(each.value, "export") in names), 0)


def advice() -> str:
    """Words the notice for the file that calls viaduct.join. Empty if it has no late export."""
    frame = _script_frame()
    source, name = callers.source_of(frame), os.path.basename(frame.f_code.co_filename)
    line = late_line(source) if ".export(" in source else 0
    return (f"{name}:{line} calls run.export(...) after the loop, so the run will fail there. "
            "Move the call before the loop.") if line else ""


def check(run: object) -> None:
    """Refuses the loop that the script enters, if an export is certain to follow it."""
    frame = _script_frame()
    if "export" not in frame.f_code.co_names:
        return
    names = [name for name, value in {**frame.f_globals, **frame.f_locals}.items() if value is run]
    if line := certain_line(callers.source_of(frame), frame.f_lineno, names):
        raise RuntimeError(f"run.export(...) in line {line} comes after the first step, but the "
                           "export runs the script only that far. Move it before the loop.")
