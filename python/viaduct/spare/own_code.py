"""Loads the code of an own loop in the spare process, so that a restart need not.

Modules that depend on the variables of a rank are only read. Where Python cannot store bytecode,
each rank would compile them again.
"""
from __future__ import annotations

import contextlib
import os
import sys
from importlib import import_module, machinery
from importlib.abc import MetaPathFinder
from pathlib import Path
from types import CodeType, ModuleType

PACKAGE = Path(__file__).parents[1]
FOLDERS = ("", "adapter", "consistency", "auto_adapt", "common", "common/checkpoint",
           "common/local_steps", "common/native", "common/tensors", "loop", "loop/checkpoint",
           "loop/checks", "loop/data", "loop/mesh", "loop/state", "loop/stepping", "loop/sync",
           "loop/sync/counts", "loop/sync/equality", "loop/sync/exchange", "loop/sync/gradients",
           "loop/sync/merges", "loop/sync/sites")
_codes: dict[tuple[str, int, int], CodeType | None] = {}


class _Loader(machinery.SourceFileLoader):
    def get_code(self, fullname: str) -> CodeType | None:
        status = os.stat(self.path)
        key = self.path, status.st_mtime_ns, status.st_size
        if key not in _codes:
            _codes[key] = super().get_code(fullname)
        return _codes[key]


def read(folder: Path) -> None:
    """Runs nothing. An import reads a file again if it has changed."""
    finder = machinery.FileFinder(
        str(folder), (machinery.ExtensionFileLoader, machinery.EXTENSION_SUFFIXES),
        (_Loader, machinery.SOURCE_SUFFIXES))
    for path in folder.glob("*.py"):
        sys.path_importer_cache[str(folder)] = finder
        with contextlib.suppress(Exception):    # its import reports that
            _Loader(path.stem, str(path)).get_code(path.stem)


def read_loop() -> None:
    for name in FOLDERS:
        read(PACKAGE / name)


def import_loop() -> None:
    """What viaduct.join imports. These modules must read no variable when they are imported."""
    with contextlib.suppress(Exception):    # the rank's own import reports that
        import_module("viaduct.loop.joining")


class _Withheld(MetaPathFinder):
    def __init__(self, modules: dict[str, ModuleType]) -> None:
        self._modules = modules

    def find_spec(self, fullname: str, path: object = None, target: object = None) -> None:
        if fullname == "viaduct":
            sys.modules.update(self._modules)
            sys.meta_path = [finder for finder in sys.meta_path if finder is not self]


def forget_package() -> None:
    """In a rank. Its first import of any of our modules runs the package's file again, which
    depends on the rank's variables. The loaded modules return at that moment."""
    del sys.modules["viaduct"]
    names = [name for name in sys.modules if name.startswith("viaduct.")]
    sys.meta_path.insert(0, _Withheld({name: sys.modules.pop(name) for name in names}))
