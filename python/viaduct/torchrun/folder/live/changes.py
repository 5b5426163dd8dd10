"""Collects the paths that processes of this node have changed, with inotify."""
from __future__ import annotations

import contextlib
import ctypes
import errno
import os
import struct
from collections.abc import Collection, Iterable
from pathlib import Path

from ..files import cached, disk, entries, names
from ..files.entries import ROOT
from . import writers

_MODIFIED, _CLOSED, _MOVED_FROM, _MOVED_TO, _CREATED = 0x2, 0x8, 0x40, 0x80, 0x100
_CONTENTS, _NAMES = 0x00e, 0xfc0    # written, touched, closed; moved, created, deleted
_OVERFLOW, _UNWATCHED, _IS_DIR = 0x4000, 0x8000, 0x40000000
_ONLY_FOLDER = 0x7000000            # follows no link, and ignores files that have lost their name
_EVENT = struct.Struct("iIII")
# What is known of a path. With FOLDER, all its contents are among the hints too. With RELISTED,
# a name in that folder has changed, which other nodes may still have in their caches.
# With HELD, a process has it open in some way. With EDITED, a large file may have been opened for
# writing without O_APPEND since its last hint. The bits from WAY_BIT on are those of ways.py.
(WRITTEN, CLOSED, FOLDER, OPEN, APPENDED, RENAMED, RELISTED, HELD,
 EDITED) = (1 << bit for bit in range(9))
WAY_BIT = 16
Hints = dict[str, int]


class Changes:
    """Turns inotify's events into hints of changed paths, for one thread at a time.

    Without enough watches, each take() reports all paths.
    """

    def __init__(self, root: Path) -> None:
        self._root, self._libc = root, ctypes.CDLL(None, use_errno=True)
        self.fd: int = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self.is_blind = self.fd < 0
        self.is_urgent = False      # a call must carry one of the hints
        self.hints: Hints = {}
        self._folders: dict[int, str] = {}      # by watch
        self._above: set[int] = set()           # the watches of folders that hold the root
        self._open: dict[str, str] = {}         # by path: a descriptor in /proc
        self._created: set[str] = set()         # since the last take()
        self._moved = 0, 0                      # a rename's cookie, and the hint of its source
        self._writing: dict[str, bool] = {}     # not closed yet; whether it was renamed meanwhile
        self._moving: dict[int, list[str]] = {}     # by cookie: the ends of such paths
        # Both read each folder, so the node forgets the files that a restart has set aside.
        self._watch_root()
        if self.is_blind:
            self._watch(ROOT, again=True)
        self.hints, self.is_urgent, self._created = {}, False, set()

    def _add(self, folder: Path, mask: int) -> int:
        watch: int = self._libc.inotify_add_watch(self.fd, os.fsencode(folder), mask | _ONLY_FOLDER)
        if watch < 0 and ctypes.get_errno() not in (errno.ENOENT, errno.ENOTDIR, errno.EACCES):
            self.is_blind = True
        return watch

    def _hint(self, path: str, flags: int = 0) -> None:
        self.hints[path] = self.hints.get(path, 0) | flags
        self.is_urgent = True

    def _watch_root(self) -> None:
        """Watches the folder, and the nearest existing one above it.

        The program may create, rename or delete the folder itself.
        """
        watched = None
        cached.refresh(self._root.parent)
        while (nearest := disk.nearest_existing(self._root.parent)) != watched:
            self._above.add(self._add(nearest, _NAMES))
            watched = nearest
        self._watch(ROOT)

    def _watch(self, top: str, again: bool = False, flags: int = 0) -> None:
        """Watches a folder and those below it.

        It reports all paths in a new folder, because they may have been written before the watch.
        """
        folders = [top]
        while folders:
            folder = folders.pop()
            watch = self._add(self._root / folder, _CONTENTS | _NAMES)
            if not again and (watch < 0 or self._folders.get(watch) == folder):
                continue
            self._folders[watch] = folder
            self._hint(folder, FOLDER)
            for path, is_folder in disk.children(self._root, folder):
                self._hint(path, flags)
                self._created.update([path] * (not again))
                folders += [path] * is_folder
            entries.check_count(len(self.hints) // 2)       # a rename has two hints

    def _unwatch(self, top: str) -> None:
        for watch, folder in list(self._folders.items()):
            if top in (ROOT, folder) or folder.startswith(f"{top}/"):
                self._libc.inotify_rm_watch(self.fd, watch)
                del self._folders[watch]

    def read(self) -> None:
        """Turns the events that have happened so far into hints."""
        with contextlib.suppress(BlockingIOError):
            while self.fd >= 0:
                data, at = os.read(self.fd, 1 << 16), 0
                while at < len(data):
                    watch, mask, cookie, size = _EVENT.unpack_from(data, at)
                    at += _EVENT.size + size
                    self._note(watch, mask, cookie, os.fsdecode(data[at - size:at].rstrip(b"\0")))
                if len(data) < 1 << 15:     # a busy writer would never let the queue stay empty
                    break

    def _note(self, watch: int, mask: int, cookie: int, name: str) -> None:
        if mask & _OVERFLOW:
            self._watch_root()
            self._watch(ROOT, again=True)
        elif mask & _UNWATCHED:
            self._folders.pop(watch, None)
        elif watch not in self._folders:
            if watch in self._above and (not name or name in self._root.parts):
                self._unwatch(ROOT)
                self._hint(ROOT, RELISTED)
                self._watch_root()
        elif name and not names.is_local(path := entries.below(self._folders[watch], name)):
            self._follow_writers(path, mask, cookie)
            if mask & _NAMES:
                self._hint(self._folders[watch], RELISTED)
            if not mask & _IS_DIR:
                self._note_file(path, mask, cookie)
                return
            self._hint(path)
            if mask & _MOVED_FROM:
                self._unwatch(path)
            elif mask & (_MOVED_TO | _CREATED):
                self._watch(path, flags=RENAMED if mask & _MOVED_TO else 0)

    def _follow_writers(self, path: str, mask: int, cookie: int) -> None:
        """Tells a writer that goes on after a rename from one that begins the file again."""
        if mask & _MODIFIED:
            self._writing.setdefault(path, False)
        elif mask & (_CLOSED | _NAMES):
            ended = [each for each in self._writing if each.startswith(f"{path}/")] if (
                mask & _IS_DIR) else [path] * (path in self._writing)
            for each in ended:
                del self._writing[each]
            if mask & _MOVED_FROM:
                self._moving = {cookie: [each[len(path):] for each in ended]}
            elif mask & _MOVED_TO:
                self._writing.update({path + end: True for end in self._moving.get(cookie, ())})

    def _note_file(self, path: str, mask: int, cookie: int) -> None:
        flags = self.hints.get(path, 0)
        if mask & _CREATED:
            self._created.add(path)
        if mask & _MOVED_FROM:
            self._moved = cookie, flags
        if mask & _NAMES:
            flags = self._moved[1] if mask & _MOVED_TO and cookie == self._moved[0] else 0
            flags |= RENAMED if mask & _MOVED_TO else 0
        elif mask & _MODIFIED:
            flags = flags & ~(CLOSED | RENAMED) | WRITTEN
            flags |= RENAMED if self._writing[path] and not names.is_log(path) else 0
        elif mask & _CLOSED:
            flags |= CLOSED
        self.hints[path] = flags
        # Of the files that are still open, only renamed ones and tables go with the next call.
        if mask != _MODIFIED or path not in self._open or flags & RENAMED or (
                names.is_log(path) and not names.is_diagnostic(path)):
            self.is_urgent = True

    def take(self, folders: Iterable[str], asked: Collection[str], links: list[str]) -> Hints:
        """Returns the hints since the last call, and all open files.

        folders: that another node has made or changed, which inotify does not show.
        asked: further paths to report.
        links: of open files. A writer that has lost its name may go on under one of these.
        """
        self.read()
        for folder in sorted(folders, key=entries.top_down):
            if folder == ROOT:
                cached.refresh(self._root.parent)
            cached.refresh(self._root / folder)
            self._watch(folder)
        if self.is_blind:
            self._watch(ROOT, again=True)
        for path in writers.held_files(self._root, asked):
            self._hint(path, HELD)
        for path, descriptor in list(self._open.items()):
            if not writers.is_writer(descriptor, f"{self._root}/{path}"):
                del self._open[path]
                self._hint(path)
                asked = {*asked, path, *links}
        for path in asked:
            self._hint(path)
        # Several ranks may write one save, so one close does not end that.
        doubted = {path for path, flags in self.hints.items()
                   if not flags & CLOSED or not (names.is_log(path) or names.may_differ(path))}
        self._open.update(writers.open_files(self._root, doubted.union(asked) - self._open.keys()))
        self._writing = {path: self._writing.get(path, False) for path in self._open}
        unnamed = {path for path, each in self._open.items() if writers.has_lost_name(each)}
        renamed = unnamed & self._created       # by a link and an unlink
        for path in self._open:
            self._hint(path, OPEN)
            # Programs give a finished file its name before they close or unmap it.
            if (self.hints[path] & RENAMED or path in renamed) and not names.is_log(path):
                self._hint(path, CLOSED)
        hints, self.hints, self._created = self.hints, {}, set()
        self.is_urgent = bool(unnamed)      # no event will report their close
        return hints
