"""Keeps Python code that runs in a copy from changing the original by a path of its own."""
from __future__ import annotations

import errno
import os
import sys
from pathlib import Path
from typing import Any, Callable

from ... import patches
from . import files
from .views import View

# By audit event: where it has each path that it changes, and the descriptor that the path is below.
_OF_NAMES = {"os.mkdir": [(0, 2)], "os.remove": [(0, 1)], "os.rmdir": [(0, 1)],
             "os.rename": [(0, 2), (1, 3)], "os.link": [(0, 2), (1, 3)], "os.symlink": [(1, 2)]}
_OF_CONTENTS = ("os.truncate", "os.chmod", "os.chown", "os.utime", "sqlite3.connect")
_WRITES = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC


def install(view: View, leg: Path) -> None:
    def refuse(path: str) -> None:
        if "__pycache__" not in path:       # Python does without
            files.write(leg / files.REFUSED, path)
        raise PermissionError(errno.EACCES, "a rehearsal does not change your own files", path)

    def check_content(path: object) -> None:
        if isinstance(path, (str, bytes, os.PathLike)) and view.protects(os.fsdecode(path)):
            refuse(os.path.realpath(os.fsdecode(path)))

    def audit(event: str, given: tuple[Any, ...]) -> None:
        if event in _OF_CONTENTS or (event == "open" and given[2] & _WRITES):
            check_content(given[0])
        for at, below in _OF_NAMES.get(event, ()):
            path = Path(f"/proc/self/fd/{given[below]}" if given[below] >= 0 else "",
                        os.fsdecode(given[at]))
            real = Path(os.path.realpath(path.parent), path.name)       # of a link itself
            if any(map(real.is_relative_to, view.folders)) and not (
                    event == "os.mkdir" and real.exists()):
                refuse(str(real))

    def save(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        for each in *arguments, *keywords.values():
            check_content(each)
        return original(*arguments, **keywords)

    sys.addaudithook(audit)
    # These open their files in native code.
    patches.wrap("torch.serialization:_open_zipfile_writer", save)
    patches.wrap("safetensors.torch:save_file", save)
