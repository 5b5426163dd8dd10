"""Renews the marks of the files that the program still has open (version/written.py).

Nothing tells of a write or of a close, and the writer may be any process.
"""
from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn

from ..folder.live import writers
from ..version import written

LOOK_S = written.GRACE_S / 4


class OpenMarks:
    def __init__(self, marks: written.Marks, links: str) -> None:
        """links: the folder in which the program names each file that it opens for writing."""
        self._marks, self._links = marks, links
        self._writers: dict[str, str] = {}      # by real path: a descriptor in /proc, if known

    def _take_new(self) -> Iterator[str]:
        with contextlib.suppress(OSError):
            for link in Path(self._links).iterdir():
                real = os.readlink(link)
                link.unlink()
                yield real

    def look(self) -> None:
        """A new file has a fresh mark, and its open may be still to come. So it waits one round."""
        known, self._writers = self._writers, dict.fromkeys(self._take_new(), "")
        for real, writer in known.items():
            if real in self._writers:
                continue
            was_open, path = bool(writer), Path(real)
            if not (was_open and writers.is_writer(writer, real)):
                writer = writers.open_files(path.parent, [path.name]).get(path.name, "")
            if writer:
                self._writers[real] = writer
            if writer or was_open:
                self._marks.touch(real)

    def run(self) -> NoReturn:
        while True:
            time.sleep(LOOK_S)
            self.look()
