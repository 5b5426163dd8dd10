"""Finds the imports at the top of a script that the spare process may run in its place."""
from __future__ import annotations

import ast
import contextlib
import importlib.util
import itertools
import os
import re
from pathlib import Path
from typing import Callable, NamedTuple

# Their imports are tested to behave the same in a fork. Each of these imports torch at once.
TORCH_FIRST = ("torch", "viaduct")
LIBRARIES = (*TORCH_FIRST, "numpy", "transformers", "accelerate", "peft", "safetensors")
# The first optimizer imports it, which takes nearly as long as the import of torch.
COMPILER = "torch._dynamo"
# A quoted name of a variable. The first group matches if the variable is only read.
VARIABLE = re.compile(rb"""(get\(|getenv\()?["']([A-Z][A-Z0-9_]*)["']""")
NEIGHBOURS_MAX = 500


class Unfit(Exception):
    """A fork would not behave like a fresh interpreter. The text says why."""


class Imports(NamedTuple):
    """Statements in the order of the script, and then the import of COMPILER."""

    statements: tuple[str, ...]
    required: int  # up to the one that imports torch; without these a fork gains nothing


def is_installed_and_known(name: str, folder: str) -> bool:
    """Whether a top-level module is of the standard library, or one of LIBRARIES."""
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):
        return False
    if spec is None or spec.origin is None:
        return False
    home = os.path.dirname(spec.origin)
    if spec.submodule_search_locations is not None:
        home = os.path.dirname(home)
    if name in LIBRARIES:
        return home != folder
    standard = os.path.dirname(os.__file__)
    return spec.origin in ("built-in", "frozen") or home == standard or (
        os.path.basename(home) == "lib-dynload")


def _is_constant(node: ast.stmt) -> bool:
    """A docstring, or a line such as `__version__ = "1"`."""
    if isinstance(node, ast.Assign) and not all(isinstance(t, ast.Name) for t in node.targets):
        return False
    return isinstance(node, (ast.Expr, ast.Assign)) and isinstance(node.value, ast.Constant)


def _split(node: ast.stmt) -> list[tuple[str, str]]:
    """The top-level module and a statement for each module that `node` imports."""
    if isinstance(node, ast.Import):
        return [(alias.name.partition(".")[0], f"import {alias.name}") for alias in node.names]
    if isinstance(node, ast.ImportFrom) and node.module and not node.level:
        return [(node.module.partition(".")[0], ast.unparse(node))]
    return [("", "")]


def leading_imports(source: bytes, name: str, is_known: Callable[[str], bool]) -> Imports:
    """Raises Unfit unless only known imports and constants precede the import of torch."""
    try:
        body = ast.parse(source).body
    except (SyntaxError, ValueError) as why:
        raise Unfit(f"{name} cannot be parsed") from why
    statements: list[str] = []
    required = 0
    stop = f"{name} does not import torch"
    for line, module, statement in ((node.lineno, *part) for node in body
                                    if not _is_constant(node) for part in _split(node)):
        if not module or not is_known(module):
            does = f"imports {module}" if module else "runs code"
            stop = (f"{name}:{line} {does} before torch is imported. Restarts are faster if "
                    "`import torch` comes first, and variables are set in worker.env")
            break
        # The package seeds the generators when it is imported, so each rank imports it itself.
        statements.append("import torch" if module == "viaduct" else statement)
        if module in TORCH_FIRST and not required:
            required = len(statements)
    if not required:
        raise Unfit(stop)
    return Imports((*statements, f"import {COMPILER}"), required)


def imports_of(script: str) -> Imports:
    """Of the file as it is now. sys.path must begin with the script's folder."""
    folder = os.path.dirname(os.path.realpath(script))
    try:
        with open(script, "rb") as file:
            source = file.read()
    except OSError as why:
        raise Unfit(f"{script}: {why.strerror}") from why
    return leading_imports(source, os.path.basename(script),
                           lambda name: is_installed_and_known(name, folder))


def variables_named(script: str) -> set[str]:
    """Variables that the script, or a module beside it, seems to set."""
    file = Path(script).resolve()
    named: set[str] = set()
    for path in (file, *itertools.islice(file.parent.glob("*.py"), NEIGHBOURS_MAX)):
        with contextlib.suppress(OSError):
            if path.is_file():
                named.update(name.decode() for reads, name in VARIABLE.findall(path.read_bytes())
                             if not reads)
    return named
