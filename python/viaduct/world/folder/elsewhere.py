"""Finds a program that saves beside checkpoint.folder, before a failure shows it. No torch."""
from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Callable

from ... import patches
from .. import channel

NOTICE = "folder_unused"


def check(root: Path, target: object) -> None:
    """target: what torch.save has got. A program that uses the folder may also save elsewhere."""
    name = target if isinstance(target, os.PathLike) else getattr(target, "name", target)
    if not isinstance(name, (str, os.PathLike)) or not channel.steps():
        return
    path = Path(name).resolve()
    if not path.is_relative_to(root) and not root.exists():
        channel.notice(NOTICE, (
            f"the program saves {path}, but checkpoint.folder is {root}, which does not exist. "
            "Only that folder is copied, so a restart would start from the beginning"))


def install(root: Path) -> None:
    def open_writer(original: Callable[[object], Any], target: object) -> Any:
        check(root, target)
        return original(target)
    patches.wrap("torch.serialization:_open_zipfile_writer", open_writer)
