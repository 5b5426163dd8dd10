"""Whether this node has changed the folder, for one system call (inotify)."""
from __future__ import annotations

import ctypes
import errno
import os
import select
import struct
from collections.abc import Collection
from pathlib import Path

from . import disk, names
from .entries import ROOT

_MODIFIED, _NAMES = 0x00e, 0xfc0    # written, touched, closed; moved, created, deleted
_IS_DIR, _UNWATCHED = 0x40000000, 0x8000
_EVENT = struct.Struct("iIII")


class Changes:
    """If the user's limits allow no more watches, it always reports a change."""

    def __init__(self, root: Path) -> None:
        self._root, self._libc = root, ctypes.CDLL(None, use_errno=True)
        self._fd = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self.is_blind: bool = self._fd < 0
        self._prefixes: dict[int, str] = {}
        self._ready = select.poll()
        if not self.is_blind:
            self._ready.register(self._fd, select.POLLIN)

    def _add(self, folder: Path, mask: int) -> int:
        watch: int = self._libc.inotify_add_watch(self._fd, os.fsencode(folder), mask)
        if watch < 0 and ctypes.get_errno() not in (errno.ENOENT, errno.ENOTDIR):
            self.is_blind = True
        return watch

    def watch(self, path: str) -> None:
        watch = self._add(self._root / path, _MODIFIED | _NAMES)
        self._prefixes[watch] = "" if path == ROOT else f"{path}/"

    def await_root(self) -> None:
        """The program may create the folder later."""
        watched = self._root
        while (nearest := disk.nearest_existing(self._root)) not in (watched, self._root):
            self._add(nearest, _NAMES)
            watched = nearest

    def any(self, logs: Collection[str]) -> bool:
        """Since the last call, other than of logs."""
        found = self.is_blind
        while self._ready.poll(0):
            data, at = os.read(self._fd, 1 << 14), 0
            while at < len(data):
                watch, mask, _, size = _EVENT.unpack_from(data, at)
                at += _EVENT.size + size
                name = os.fsdecode(data[at - size:at].rstrip(b"\0"))
                if mask & _UNWATCHED:
                    self._prefixes.pop(watch, None)
                if not name or mask & _IS_DIR:      # an overflow has no name
                    found = True
                elif not found and watch in self._prefixes:
                    path = self._prefixes[watch] + name
                    found = not (path in logs or names.is_log(path) or names.is_ignored(name))
        return found
