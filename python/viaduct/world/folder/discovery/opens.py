"""Sees what a restarted program reads before its first step (inotify).

A shell script that does not pass on its arguments would start from the beginning in silence, and
a log may be newer than the save.
"""
from __future__ import annotations

import contextlib
import ctypes
import os
import select
import struct
from pathlib import Path

from ..files import disk, names, rules
from ..files.entries import LOG

_READ, _CHANGED, _OPENED, _ONCE = 0x1, 0x2, 0x20, 0x80000000
_EVENT = struct.Struct("iIII")      # the watch and the kind come first; a file's event has no name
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


class LogReads:
    """Watches the logs whose kind is a guess. Viaduct itself reads a log only after a change."""

    def __init__(self, root: Path, logs: set[str]) -> None:
        """logs: the files that have behaved like logs."""
        libc = ctypes.CDLL(None)
        self._fd = libc.inotify_init1(os.O_CLOEXEC | os.O_NONBLOCK)
        paths = [path for path, entry in disk.scan(root, logs).items()
                 if entry.kind == LOG and not names.is_diagnostic(path)
                 and not rules.any_matches(path, names.given().logs)]
        mask = ctypes.c_uint32(_READ | _CHANGED | _ONCE)
        self._paths = {libc.inotify_add_watch(self._fd, os.fsencode(root / path), mask): path
                       for path in paths[:WATCHES_MAX]}

    def close(self) -> str:
        """Returns a log that was read before it changed, or nothing."""
        events, descriptor, self._fd = b"", self._fd, -1
        if descriptor >= 0:
            with contextlib.suppress(BlockingIOError):
                events = os.read(descriptor, 2 * WATCHES_MAX * _EVENT.size)
            os.close(descriptor)
        return next((self._paths[watch] for watch, kind, *_ in _EVENT.iter_unpack(events)
                     if kind & _READ), "")
