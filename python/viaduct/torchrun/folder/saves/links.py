"""Finds saves behind a link that leads out of the folder. A copy holds only the link."""
from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Iterator
from pathlib import Path

from ..files import names
from ..files.entries import LINK, Listing

FILES_MAX = 4096    # behind one link, which may lead to a data set


def _files(target: Path) -> Iterator[Path]:
    if target.is_file():
        yield target
    for folder, _, files in os.walk(target):
        yield from (Path(folder, name) for name in files)


def saved_outside(root: Path, listing: Listing, since_ns: int) -> str:
    """Returns the path of a file of state behind such a link, written since then, or nothing."""
    for path in sorted(path for path, entry in listing.items() if entry.kind == LINK):
        if Path(os.path.realpath(root / path)).is_relative_to(root):
            continue
        with contextlib.suppress(OSError):
            for file in itertools.islice(_files(root / path), FILES_MAX):
                if (names.holds_state(file.name) and not names.is_log(file.name)
                        and not file.resolve().is_relative_to(root)
                        and file.stat().st_mtime_ns >= since_ns):
                    return str(file.relative_to(root))
    return ""
