"""Sees what a restarted program reads before its first step (inotify).

A shell script that does not pass on its arguments would start from the beginning in silence.
"""
from __future__ import annotations

import ctypes
import os
import select
from pathlib import Path

_READ, _OPENED = 0x1, 0x20
WATCHES_MAX = 2048      # a user has at least 8192, and the ranks need some


def _sign_of_use(path: str) -> int:
    """A rank's scan of a shared disk opens each file, but reads none. Safetensors only maps it."""
    return _OPENED if path.endswith(".safetensors") else _READ


class Opens:
    """Sees all processes of this node. If it cannot watch each file, it reports them as opened."""

    def __init__(self, count: int) -> None:
        """count: of the files that add() will get."""
        self._libc = ctypes.CDLL(None)
        self._fd = self._libc.inotify_init1(os.O_CLOEXEC)
        self._sees = self._fd >= 0 and count <= WATCHES_MAX

    def add(self, file: Path, path: str) -> None:
        """path: the name that the file has in the folder, or will get."""
        if self._sees and self._libc.inotify_add_watch(self._fd, os.fsencode(file),
                                                       _sign_of_use(path)) < 0:
            self._sees = False

    def close(self) -> bool:
        """Returns whether one of the files was opened."""
        ready = select.poll()
        if self._fd >= 0:
            ready.register(self._fd, select.POLLIN)
        was_opened = not self._sees or bool(ready.poll(0))
        if self._fd >= 0:
            os.close(self._fd)
        self._fd, self._sees = -1, False
        return was_opened
