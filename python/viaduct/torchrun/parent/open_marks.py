"""Renews the marks of the files that the program still has open (version/written.py).

Nothing tells of a write or of a close, and the writer may be any process.
"""
from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NoReturn

from ..folder.live import writers
from ..version import written

LOOK_S = written.GRACE_S / 4


def _find_writers(reals: Collection[str]) -> dict[str, str]:
    """Finds all writers at once, as on a disk without leases each call searches all of /proc."""
    if not reals:
        return {}
    root = Path(os.path.commonpath([os.path.dirname(real) for real in reals]))
    by_path = {os.path.relpath(real, root): real for real in reals}
    return {by_path[path]: writer for path, writer in writers.open_files(root, by_path).items()}


class OpenMarks:
    def __init__(self, marks: written.Marks, links: str) -> None:
        """Follows `links`, the folder in which the program names the files that it writes."""
        self._marks, self._links = marks, links
        self._writers: dict[str, str] = {}      # by real path: a descriptor in /proc, if known

    def _take_new(self) -> Iterator[str]:
        with contextlib.suppress(OSError):
            for link in Path(self._links).iterdir():
                real = os.readlink(link)
                link.unlink()
                yield real

    def look(self) -> None:
        """Renews the marks of open files. A new one waits a round, as its open may be to come."""
        known, self._writers = self._writers, dict.fromkeys(self._take_new(), "")
        known = {real: writer for real, writer in known.items() if real not in self._writers}
        found = {real: writer for real, writer in known.items()
                 if writer and writers.is_writer(writer, real)}
        found.update(_find_writers(known.keys() - found.keys()))
        self._writers.update(found)
        for real, old_writer in known.items():
            if old_writer or real in found:
                self._marks.touch(real)

    def run(self) -> NoReturn:
        while True:
            time.sleep(LOOK_S)
            self.look()
