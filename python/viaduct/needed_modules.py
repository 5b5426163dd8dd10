"""Finds the modules that a program is certain to import, without running its own code. No torch.

    python -m viaduct.needed_modules DIR WORD ...

DIR is the folder of a joined site, and the words are those that would follow `python`.
`viaduct join` refuses a machine for a name in the output, so each doubt counts for the program.
"""
from __future__ import annotations

import ast
import contextlib
import importlib.machinery
import importlib.util
import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from importlib.machinery import ModuleSpec

# Code with such a word may change what later imports find, also those of other modules.
_CHANGES_IMPORTS = re.compile(r"sys\.(path|modules|meta_path)|from sys import|import sys as"
                              r"|addsitedir|rootutils|autoroot|\bpip\b|\bos\.exec")
_HARMLESS_CALL = re.compile(r"(os\.environ|warnings|logging|matplotlib)\.|print$|os\.getenv$")
# These install without PyTorch, and train nothing without it.
_NEED_TORCH = frozenset({"accelerate", "diffusers", "lightning", "peft", "pytorch_lightning",
                         "transformers", "trl"})
_FUNCTIONS = ast.FunctionDef, ast.AsyncFunctionDef


def _may_prepare_imports(node: ast.AST) -> bool:
    """Any call may install a package, or end the program."""
    if isinstance(node, ast.Call) and not _HARMLESS_CALL.match(ast.unparse(node.func)):
        return True
    return not isinstance(node, _FUNCTIONS) and any(map(_may_prepare_imports,
                                                       ast.iter_child_nodes(node)))


def named_modules(node: ast.stmt, package: str = "") -> Iterator[str]:
    """Yields the modules of an import statement. A name behind `from` may be a module too."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom) and (package or not node.level):
        above = package.rsplit(".", node.level - 1)[0] if node.level else ""
        module = ".".join(filter(None, [above, node.module]))
        yield from (f"{module}.{alias.name}" for alias in node.names)


class Survey:
    """Follows the imports through the modules in `folders`, along sys.path.

    texts: by path, the code that the ranks import in place of a file's own.
    """

    def __init__(self, folders: Sequence[str], texts: Mapping[str, bytes] | None = None) -> None:
        self._folders = tuple(os.path.join(os.path.abspath(each), "") for each in folders)
        self._texts = texts or {}
        self._specs: dict[str, ModuleSpec | None] = {}
        self._is_certain = True
        self.packages: dict[str, bool] = {}     # those at the top: whether each is installed

    def absent(self) -> list[str]:
        return [name for name, is_there in self.packages.items() if not is_there]

    def try_again(self) -> None:
        """An installed package may make others importable, as Ray does with those that it ships."""
        for name, spec in self._specs.items():
            if not self.absent():
                return
            if spec and spec.origin and not self._is_own(spec.origin):
                with contextlib.suppress(Exception):
                    importlib.import_module(name)
            elif not spec and name in self.packages:
                self._find_top(name)

    def read(self, path: str, package: str = "") -> None:
        """Raises OSError, SyntaxError or ValueError if this Python cannot read that file."""
        with open(path, "rb") as file:
            source = self._texts.get(os.path.abspath(path)) or file.read()
        changes = _CHANGES_IMPORTS.search(source.decode(errors="replace"))
        for node in ast.parse(source, path).body:
            if not isinstance(node, (ast.Import, ast.ImportFrom)) and _may_prepare_imports(node):
                break
            if changes and _CHANGES_IMPORTS.search(ast.unparse(node)):
                break
            for name in named_modules(node, package):
                self.follow(name)
        self._is_certain &= not changes

    def follow(self, name: str) -> ModuleSpec | None:
        if name in self._specs or not self._is_certain:
            return self._specs.get(name)
        above = name.rpartition(".")[0]
        spec = self._find_below(above, name) if above else self._find_top(name)
        if name in self._specs:     # its package has imported it
            return self._specs[name]
        self._specs[name] = spec
        if spec and (path := spec.origin or "").endswith(".py") and self._is_own(path):
            try:
                self.read(path, spec.parent or "")
            except (OSError, SyntaxError, ValueError):
                self._is_certain = False
        return spec

    def _is_own(self, path: str) -> bool:
        return (os.path.abspath(path).startswith(self._folders) and "-packages/" not in path
                and not path.startswith(os.path.dirname(os.__file__) + "/"))

    def _find_top(self, name: str) -> ModuleSpec | None:
        spec = None if name in sys.modules else importlib.util.find_spec(name)
        self.packages[name] = name in sys.modules or spec is not None
        return spec

    def _find_below(self, above: str, name: str) -> ModuleSpec | None:
        parent = self.follow(above)
        folders = list(parent.submodule_search_locations or ()) if parent else []
        # By its last part, because a namespace package would look for its parent in sys.modules.
        found = importlib.machinery.PathFinder.find_spec(name.rpartition(".")[2], folders)
        if found:
            found.name = name
        if found and found.submodule_search_locations is not None:
            found.submodule_search_locations = [
                os.path.join(each, name.rpartition(".")[2]) for each in folders]
        return found


def _pinned_texts(site_dir: str) -> dict[str, bytes]:
    """A joined site may have an older checkout, in place of which the ranks import these."""
    if not os.path.exists(path := f"{site_dir}/state/modules"):
        return {}
    from .torchrun.version.pinned import unpack

    with open(path, "rb") as file:
        return {os.path.abspath(name): text for name, _, text in unpack(file.read())}


def absent_for(site_dir: str, words: Sequence[str]) -> list[str]:
    first, *rest = [word for word in words if word not in ("-u", "-B", "-O")] or [""]
    folder = os.path.dirname(os.path.realpath(first)) if first.endswith(".py") else os.getcwd()
    survey = Survey([folder, os.getcwd()], _pinned_texts(site_dir))
    sys.path[0] = folder
    if first.endswith(".py"):
        survey.read(first)
    elif first == "-m" and rest:
        survey.follow(f"{rest[0]}.__main__")
    if not _NEED_TORCH.isdisjoint(survey.packages):
        survey.follow("torch")
    survey.try_again()
    return survey.absent()


if __name__ == "__main__" and (_names := absent_for(sys.argv[1], sys.argv[2:])):
    print(f"\nabsent modules: {', '.join(_names)}")     # run/join/join_needs.c
