"""Finds a run.export(...) behind the loop, which would raise only when the training is over."""
from __future__ import annotations

import ast
import inspect
import warnings
from pathlib import Path

PACKAGE = __name__.partition(".")[0]


def _owner(node: ast.AST, *methods: str) -> str:
    """Of a call of one of these methods; else empty."""
    if (isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute)
            and node.func.attr in methods):
        return ast.unparse(node.func.value)
    return ""


def late_line(source: bytes) -> int:
    """The line of such a call in the block that has the loop, or 0."""
    for parent in ast.walk(ast.parse(source)):
        body = getattr(parent, "body", None)
        runs: set[str] = set()
        for statement in body if isinstance(body, list) else ():
            for node in ast.walk(statement) if runs else ():
                if isinstance(node, ast.Call) and _owner(node, "export") in runs:
                    return node.lineno
            if isinstance(statement, ast.For):
                runs |= {_owner(each, "epochs", "steps") for each in ast.walk(statement.iter)}
                runs.discard("")
    return 0


def advice() -> str:
    """For the file that has called viaduct.join. Empty if it has no such call."""
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__name__", "").partition(".")[0] == PACKAGE:
        frame = frame.f_back
    path = Path(frame.f_code.co_filename if frame else "")
    try:
        source = path.read_bytes()
        with warnings.catch_warnings():     # Python has shown them already
            warnings.simplefilter("ignore")
            line = late_line(source) if b".export(" in source else 0
    except (OSError, SyntaxError, ValueError):
        return ""
    return (f"{path.name}:{line} calls run.export(...) after the loop, so the run will fail there. "
            "Move the call before the loop.") if line else ""
