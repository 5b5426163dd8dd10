"""Finds out from a program's files whether it calls Viaduct, now or later."""
from __future__ import annotations

import ast
import enum
import os
import re
import sys
import warnings
from collections.abc import Iterable, Iterator, Sequence
from types import FrameType

FILES_MAX = 300
SOURCE_BYTES = 4 << 20
PACKAGE = os.path.dirname(os.path.dirname(os.path.realpath(__file__)))
STANDARD = os.path.dirname(os.path.realpath(os.__file__))
QUESTIONS = ("rank", "world_size")
SHELLS = ("sh", "bash", "dash", "zsh")


class Use(enum.IntEnum):
    NONE = 0
    ASKS = 1        # only QUESTIONS, as the notice of a site's size advises
    CALLS = 2


def _nodes(source: bytes) -> list[ast.AST]:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")     # Python shows them when it runs the file
            return list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError, RecursionError):
        return []


def _imported_names(nodes: Iterable[ast.AST]) -> Iterator[tuple[int, str]]:
    """The number of leading dots and the name of each module that the source may import."""
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((0, each.name) for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.level, f"{node.module or ''}.{each.name}".lstrip("."))
                        for each in node.names)
        elif isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Constant):
            called = getattr(node.func, "attr", getattr(node.func, "id", ""))
            if called in ("import_module", "__import__"):
                yield 0, str(node.args[0].value)


def _use_in(nodes: Sequence[ast.AST]) -> Use:
    taken = {name for dots, name in _imported_names(nodes)
             if not dots and name.partition(".")[0] == "viaduct"}
    if not taken:
        return Use.NONE
    reads = [node for node in nodes if isinstance(node, ast.Name) and node.id == "viaduct"]
    asks = [node for node in nodes if isinstance(node, ast.Attribute) and node.value in reads
            and node.attr in QUESTIONS]
    if asks and len(asks) == len(reads):
        taken.discard("viaduct")
    return Use.ASKS if taken <= {f"viaduct.{name}" for name in QUESTIONS} else Use.CALLS


def _is_installed(path: str) -> bool:
    return f"{path}/".startswith(f"{STANDARD}/") or any(
        part in ("site-packages", "dist-packages") for part in path.split(os.sep))


def _files_of(name: str, folders: Iterable[str]) -> Iterator[str]:
    for folder in folders:
        path = folder
        for part in name.split("."):
            path = os.path.join(path, part)
            yield from filter(os.path.isfile, (f"{path}.py", f"{path}/__init__.py"))


def _read(file: str) -> bytes:
    try:
        with open(file, "rb") as opened:
            return opened.read(SOURCE_BYTES)
    except OSError:
        return b""


def _scripts_in(text: str, file: str) -> list[str]:
    """Those that a command line or a string of this file names."""
    return [os.path.join(folder, name) for word in text.split() if word.endswith(".py")
            for name in (word, os.path.basename(word)) for folder in ("", os.path.dirname(file))]


def use_of_viaduct(files: Iterable[str]) -> Use:
    """By these files, and by those that they import or start and that are not installed."""
    found = list(dict.fromkeys(map(os.path.realpath, filter(os.path.isfile, files))))
    folders = [each for each in map(os.path.realpath, [*map(os.path.dirname, found[:1]), *sys.path])
               if not _is_installed(each)]
    use = Use.NONE
    for file in found:
        source = b"" if file.startswith(f"{PACKAGE}/") else _read(file)
        follows = not _is_installed(file) and len(found) < FILES_MAX
        nodes = _nodes(source) if follows or b"viaduct" in source else []
        if (use := max(use, _use_in(nodes))) == Use.CALLS:
            break
        more = [each for dots, name in _imported_names(nodes) for each in _files_of(
            name, [os.path.normpath(file + "/.." * dots)] if dots else folders)]
        if b"subprocess" in source or b"os.system" in source:
            more += [each for node in nodes if isinstance(node, ast.Constant)
                     and isinstance(node.value, str) and "\n" not in node.value
                     for each in _scripts_in(node.value, file)]
        for each in map(os.path.realpath, filter(os.path.isfile, more if follows else ())):
            if each not in found:
                found.append(each)
    return use


def files_at_start() -> list[str]:
    """This script, and the others of a shell script that has started it."""
    files = [*sys.argv[:1], *(each for each in sys.argv[1:] if each.endswith(".py"))]
    shell, *words = os.fsdecode(_read(f"/proc/{os.getppid()}/cmdline")).split("\0")
    for word in words if os.path.basename(shell) in SHELLS else ():
        text = os.fsdecode(_read(word)) if os.path.isfile(word) else word
        files += _scripts_in(re.sub(r"""(^|\s)#.*|["';&|()]""", " ", text), word)
    return files


def files_around(trainer: object) -> list[str]:
    """Those of the main module, of the trainer's classes, and of the functions that build it."""
    modules = ["__main__", *(kind.__module__ for kind in type(trainer).__mro__)]
    files = [getattr(sys.modules.get(name), "__file__", None) or "" for name in modules]
    frame: FrameType | None = sys._getframe()
    while frame:
        files.append(frame.f_code.co_filename)
        frame = frame.f_back
    return files
