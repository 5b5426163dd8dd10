"""Sees what a restarted program reads before its first step (inotify).

A shell script that does not pass on its arguments would start from the beginning in silence.
"""
from __future__ import annotations

import contextlib
import ctypes
import os
import struct
from pathlib import Path

_READ, _CHANGED, _OPENED, _LOST = 0x1, 0x2, 0x20, 0x4000
_EVENT = struct.Struct("iIII")      # the watch and the kind come first; a file's event has no name
WATCHES_MAX = 2048      # a user has at least 8192, and the ranks need some


def _sign_of_use(path: str) -> int:
    """Returns the event that shows a file's use: a read, or the open if safetensors maps it.

    A rank's scan of a shared disk opens each file, but reads none.
    """
    return _OPENED if path.endswith(".safetensors") else _READ


class Opens:
    """Sees this node's processes open files. If it cannot watch each, it reports them as opened."""

    def __init__(self, count: int) -> None:
        """Starts inotify. count: of the files that add() will get."""
        self._libc = ctypes.CDLL(None)
        self._fd = self._libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)
        self._sees = self._fd >= 0 and count <= WATCHES_MAX
        self._changed, self._is_first = set[int](), True

    def add(self, file: Path, path: str) -> None:
        """Watches a file. path: the name that it has in the folder, or will get."""
        if self._sees and self._libc.inotify_add_watch(self._fd, os.fsencode(file),
                                                       _sign_of_use(path) | _CHANGED) < 0:
            self._sees = False

    def has_seen(self) -> bool:
        """Returns whether one of the files was opened.

        After the first call, a changed file does not count, because Viaduct itself reads it.
        """
        events = set()
        with contextlib.suppress(BlockingIOError):
            while self._sees:
                data = os.read(self._fd, WATCHES_MAX * _EVENT.size)
                events |= {(watch, kind) for watch, kind, *_ in _EVENT.iter_unpack(data)}
        self._changed |= {watch for watch, kind in events if kind & _CHANGED}
        if any(kind & (_READ | _OPENED | _LOST) and (self._is_first or watch not in self._changed)
               for watch, kind in events):
            self._sees = False
        self._is_first = False
        return not self._sees

    def close(self) -> bool:
        """Returns the last answer of has_seen()."""
        was_opened = self.has_seen()
        if self._fd >= 0:
            os.close(self._fd)
        self._fd, self._sees = -1, False
        return was_opened
