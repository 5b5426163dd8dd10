"""Reads the code of an own loop in the spare process, so that a restart only has to run it.

The modules themselves depend on the variables of a rank. Where Python cannot store bytecode, each
rank would compile them again.
"""
from __future__ import annotations

import contextlib
import os
import sys
from importlib import machinery
from pathlib import Path
from types import CodeType

PACKAGE = Path(__file__).parents[1]
FOLDERS = ("", "adapter", "consistency", "unchanged", "loop", "loop/checkpoint", "loop/checks",
           "loop/data", "loop/mesh", "loop/native", "loop/state", "loop/stepping", "loop/sync",
           "loop/tensors")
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
