"""Keeps Python code from changing those of the user's folders that have no overlay."""
from __future__ import annotations

import errno
import os
import sys
from pathlib import Path
from typing import Any, Callable

from ... import patches
from ...common.rehearsal.files import write_json
from ..folder.files import names
from . import files
from .views import View

# By audit event: where it has each path that it changes, and the descriptor that the path is below.
_OF_NAMES = {"os.mkdir": [(0, 2)], "os.remove": [(0, 1)], "os.rmdir": [(0, 1)],
             "os.rename": [(0, 2), (1, 3)], "os.link": [(0, 2), (1, 3)], "os.symlink": [(1, 2)]}
_OF_CONTENTS = ("os.truncate", "os.chmod", "os.chown", "os.utime", "sqlite3.connect")
_WRITES = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC


def _rules(view: View, leg: Path) -> dict[Path, bool]:
    """Says for some real paths whether they are guarded. The innermost one decides."""
    free = [Path(os.path.realpath(each)) for each in (
        "/", "/dev", "/dev/shm", "/proc", "/tmp", os.environ.get("TMPDIR"), leg.parent, view.copy)
        if each]
    rules = {**dict.fromkeys(free, False), **{Path(each): bool(view.copy) for each in view.folders}}
    outlying = []
    for path in (Path(each) for each in view.named if not view.protects(each)):
        if os.path.isdir(path):
            outlying.append(path)
        elif os.path.isfile(path):      # one file does not close /tmp or the home folder
            is_wide = any(each.is_relative_to(path.parent) for each in rules)
            outlying.append(path if is_wide else path.parent)
    return {**dict.fromkeys(outlying, True), **rules}


def install(view: View, leg: Path, saves_anywhere: bool = False) -> None:
    """Guards the user's files against writes.

    saves_anywhere: the program's folder is not known, so each earlier save is guarded too.
    """
    rules = _rules(view, leg)
    began_ns = (leg / files.VIEWS).stat().st_ctime_ns if saves_anywhere else 0
    if not any(rules.values()) and not saves_anywhere:
        return

    def is_earlier_save(real: Path) -> bool:
        return (names.holds_state(real.name) and real.is_file() and not names.is_log(real.name)
                and real.stat().st_ctime_ns < began_ns and not view.protects(str(real))
                and not (view.copy and real.is_relative_to(view.copy)))

    def is_guarded(real: Path) -> bool:
        return next((rules[each] for each in (real, *real.parents) if each in rules), False) or (
            saves_anywhere and is_earlier_save(real))

    def refuse(path: str) -> None:
        if "__pycache__" not in path:       # Python does without
            write_json(leg / files.REFUSED, path)
        raise PermissionError(errno.EACCES, "a rehearsal does not change your own files", path)

    def check_content(path: object) -> None:
        if isinstance(path, (str, bytes, os.PathLike)):
            real = os.path.realpath(os.fsdecode(path))
            if is_guarded(Path(real)):
                refuse(real)

    def audit(event: str, given: tuple[Any, ...]) -> None:
        if event in _OF_CONTENTS or (event == "open" and given[2] & _WRITES):
            check_content(given[0])
        for at, below in _OF_NAMES.get(event, ()):
            path = Path(f"/proc/self/fd/{given[below]}" if given[below] >= 0 else "",
                        os.fsdecode(given[at]))
            real = Path(os.path.realpath(path.parent), path.name)       # of a link itself
            if is_guarded(real) and not (event == "os.mkdir" and real.exists()):
                refuse(str(real))

    def save(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        for each in *arguments, *keywords.values():
            check_content(each)
        return original(*arguments, **keywords)

    sys.addaudithook(audit)
    # These open their files in native code.
    patches.wrap("torch.serialization:_open_zipfile_writer", save)
    patches.wrap("safetensors.torch:save_file", save)
