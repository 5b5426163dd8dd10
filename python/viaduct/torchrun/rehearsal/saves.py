"""Finds the program's saves, in its folder and in the copies of a run. No torch."""
from __future__ import annotations

import contextlib
import os
from pathlib import Path

from ...errors import ViaductError
from ..folder.files import entries, names, stored
from ..folder.saves import resume


def _is_state(path: str) -> bool:
    """Tells a save from a report, after which a kill would test nothing."""
    return names.is_save(path) and not names.is_local(path) and (
        names.holds_state(path) or not path.endswith((".txt", ".json")))


def in_folder(root: str) -> entries.Listing:
    """Lists the files of state, as if the program had written all of them in one step."""
    found = {}
    for folder, below, own in os.walk(root):
        below[:] = [name for name in below if not names.is_ignored(name)]
        for path in (os.path.relpath(os.path.join(folder, name), root) for name in own):
            with contextlib.suppress(OSError):
                if _is_state(path):
                    status = os.lstat(os.path.join(root, path))
                    found[path] = entries.Entry(entries.FILE, status.st_size, status.st_mtime_ns,
                                                step=1)
    return found


def is_in_copy(folder: Path) -> bool:
    try:
        return any(map(_is_state, entries.saves(stored.Copy(folder).entries)))
    except (OSError, ViaductError):     # a newer copy has replaced it
        return False


def is_export(folder: Path, pattern: str) -> bool:
    """Returns whether a copy holds only safetensors, none of which the pattern of a resume matches.

    diffusers exports its model after the first epoch, which may be long before its first save.
    """
    try:
        state = list(filter(_is_state, entries.saves(stored.Copy(folder).entries)))
    except (OSError, ViaductError):
        return False
    parts = pattern.split("/")
    return "*" in pattern and all(
        path.endswith(".safetensors") and not all(map(resume.matches, path.split("/"), parts))
        for path in state)
