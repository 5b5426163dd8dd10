"""Finds a program that saves beside checkpoint.folder, before a failure shows it. No torch."""
from __future__ import annotations

import os
from pathlib import Path
from typing import Any, Callable

from ... import patches
from .. import channel

NOTICE = "folder_unused"


def install(root: Path) -> None:
    """Only while the folder does not exist, and from the second save on: the first may lie in a
    temporary folder that the program then renames."""
    steps: set[int] = set()

    def open_writer(original: Callable[[object], Any], target: object) -> Any:
        name = target if isinstance(target, os.PathLike) else getattr(target, "name", target)
        if isinstance(name, (str, os.PathLike)) and channel.steps() and not root.exists():
            steps.add(channel.steps())
            if len(steps) > 1:
                channel.notice(NOTICE, (
                    f"the program saves {Path(name).resolve()}, but checkpoint.folder is {root}, "
                    "which does not exist. Only that folder is copied, so a restart would start "
                    "from the beginning"))
        return original(target)
    patches.wrap("torch.serialization:_open_zipfile_writer", open_writer)
