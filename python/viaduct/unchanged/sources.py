"""Finds out from a program's files whether it imports Viaduct, now or later."""
from __future__ import annotations

import ast
import os
import sys
import warnings
from collections.abc import Iterable, Iterator
from types import FrameType

FILES_MAX = 300
SOURCE_BYTES = 4 << 20
PACKAGE = os.path.dirname(os.path.dirname(os.path.realpath(__file__)))
STANDARD = os.path.dirname(os.path.realpath(os.__file__))


def imported_names(source: bytes) -> Iterator[tuple[int, str]]:
    """The number of leading dots and the name of each module that the source may import."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")     # Python shows them when it runs the file
            tree = ast.parse(source)
    except (SyntaxError, ValueError, RecursionError):
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((0, each.name) for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.level, f"{node.module or ''}.{each.name}".lstrip("."))
                        for each in node.names)
        elif isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant):
            called = getattr(node.func, "attr", getattr(node.func, "id", ""))
            if called in ("import_module", "__import__"):
                yield 0, str(node.args[0].value)


def _is_installed(path: str) -> bool:
    return f"{path}/".startswith(f"{STANDARD}/") or any(
        part in ("site-packages", "dist-packages") for part in path.split(os.sep))


def _files_of(name: str, folders: Iterable[str]) -> Iterator[str]:
    for folder in folders:
        path = folder
        for part in name.split("."):
            path = os.path.join(path, part)
            yield from filter(os.path.isfile, (f"{path}.py", f"{path}/__init__.py"))


def import_viaduct(files: Iterable[str]) -> bool:
    """Whether these files do, or the modules that they import and that are not installed."""
    found = list(dict.fromkeys(map(os.path.realpath, filter(os.path.isfile, files))))
    folders = [each for each in map(os.path.realpath, [*map(os.path.dirname, found[:1]), *sys.path])
               if not _is_installed(each)]
    for file in found:
        if file.startswith(f"{PACKAGE}/"):
            continue
        try:
            with open(file, "rb") as opened:
                source = opened.read(SOURCE_BYTES)
        except OSError:
            continue
        follows = not _is_installed(file) and len(found) < FILES_MAX
        for dots, name in imported_names(source) if follows or b"viaduct" in source else ():
            if not dots and name.partition(".")[0] == "viaduct":
                return True
            places = [os.path.normpath(file + "/.." * dots)] if dots else folders
            if follows:
                found.extend(each for each in _files_of(name, places) if each not in found)
    return False


def files_around(trainer: object) -> list[str]:
    """Those of the main module, of the trainer's classes, and of the functions that build it."""
    modules = ["__main__", *(kind.__module__ for kind in type(trainer).__mro__)]
    files = [getattr(sys.modules.get(name), "__file__", None) or "" for name in modules]
    frame: FrameType | None = sys._getframe()
    while frame:
        files.append(frame.f_code.co_filename)
        frame = frame.f_back
    return files
