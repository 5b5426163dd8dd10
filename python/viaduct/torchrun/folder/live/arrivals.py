"""Gives a file its name before its content has arrived, and lets readers wait for that content.

The placeholder is a socket that nobody serves. The preloaded library shows it as the file, and
asks here when a process opens it. Any other reader gets an error from the kernel.

The parent makes the transfer, because some readers keep the GIL while they wait.

- The program asks the keeper before it deletes, renames or overwrites a placeholder. No call
  replaces a name only if it is unchanged. On NFS, the arrival could undo the program's change. A
  local disk can swap two names and swap them back, but the program could open the wrong file in
  between.
- While a rank runs a tool that the library cannot enter, with an argument that leads to the folder,
  new files appear only when they are whole. The tool may read the folder at any time. Tools without
  such an argument do not count, because a logger's service runs all the time, and each call would
  then wait for whole files.
"""
from __future__ import annotations

import contextlib
import itertools
import os
import stat
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Callable

from ..contents.catalog import FOLDER
from ..contents.supply import Supply
from ..files import cached, disk, modes, placing, union
from ..files.entries import ABSENT, LOG, SOCKET, Entry
from . import tails
from .mirror import Mirror

KEPT_S = 60.0       # another node's cache may show a placeholder for so long after it has gone
OPEN_S = 5.0        # a process that has got its answer makes its call within this time
IMPOSSIBLE = "the folder's file system has no sockets or no hard links"


@dataclass(eq=False)
class Arrival:
    path: str       # its first name
    entry: Entry
    node: Path      # a further name of the placeholder, so that no other file gets its inode
    inode: int
    size_bytes: int
    lines: list[bytes] = field(default_factory=list)    # that a log has got since
    readers: list[float] = field(default_factory=list)  # since when each waits
    made: Path | None = None    # the file, until it has a name in the folder
    file: Entry = ABSENT        # as the disk had it then
    is_whole: bool = False
    is_pinned: bool = False     # it holds its content, which no version needs any more
    spared_until_s: float = 0.0     # the program is about to take the placeholder's name away
    used_s: float = field(default_factory=time.monotonic)


def remove_placeholders(root: Path) -> list[str]:
    """Deletes the placeholders that a start has left, and returns their paths.

    The sticky bit tells them from a user's sockets.
    """
    removed = []
    for path in disk.walk(root):
        with contextlib.suppress(*disk.VANISHED):
            mode = os.lstat(f"{root}/{path}").st_mode
            if stat.S_ISSOCK(mode) and mode & stat.S_ISVTX:
                os.unlink(root / path)
                removed.append(path)
    return removed


def are_possible(scratch: placing.Scratch) -> bool:
    """Tries to make a placeholder, and empties the scratch folder."""
    node, link = scratch.new_path(), scratch.new_path()
    try:
        os.mknod(node, stat.S_IFSOCK | 0o600)
        os.link(node, link)
        return disk.look(link.parent, link.name).stamp == (SOCKET, node.lstat().st_ino)
    except OSError:
        return False
    finally:
        scratch.clear()


class Arrivals:
    """Makes placeholders, and replaces each with its file when the content has arrived.

    Only size_of(), wait_for(), release() and write() may be called without the keeper's lock.
    """

    def __init__(self, root: Path, supply: Supply, mirror: Mirror) -> None:
        self._root, self._supply, self._mirror = root, supply, mirror
        self.by_inode: dict[int, Arrival] = {}
        self.awaited: list[Arrival] = []    # once for each reader
        self.before_naming: Callable[[Path, Arrival], None] = lambda file, arrival: None

    def make(self, path: str, entry: Entry, at: Path) -> None:
        node = self._supply.scratch.new_path()
        os.mknod(node, stat.S_IFSOCK | 0o600)
        placing.set_attributes(node, modes.allowed(entry), stat.S_ISVTX | 0o400)
        inode = node.lstat().st_ino
        self.by_inode[inode] = Arrival(path, entry, node, inode, entry.size_bytes)
        os.link(node, at)

    def make_old(self, path: str, entry: Entry) -> Entry:
        """Makes a placeholder for a file of the copy from which the program starts."""
        target, at = self._root / path, self._supply.scratch.new_path()
        folder = disk.look(target.parent, ".")
        self.make(path, entry, at)
        found = disk.look(at.parent, at.name)
        if not placing.put(at, target, ABSENT):
            raise disk.Changed(path)
        placing.set_time(target.parent, folder.mtime_ns)    # programs sort saves by it
        return found

    def needed(self) -> list[Arrival]:
        return [each for each in list(self.by_inode.values())
                if self._mirror.names(each.inode) or (each.readers and not each.is_whole)]

    def name_of(self, arrival: Arrival) -> str:
        return (*self._mirror.names(arrival.inode), arrival.path)[0]

    def _origin(self, arrival: Arrival) -> int:
        """Returns the rank that has written the file, or else the one from which it comes."""
        source = self._supply.catalog.item(arrival.entry.key).source
        return dict(enumerate(self._supply.sites.ranks)).get(
            union.site_of(arrival.entry.inode), -1 if source is None else source)

    def with_lines(self, inode: int) -> Entry | None:
        """Waits for a log's content, and makes a new one with its later lines. None: it is lost."""
        supply, arrival = self._supply, self.by_inode[inode]
        catalog, key = supply.catalog, arrival.entry.key
        if not arrival.is_pinned:
            arrival.is_pinned = True
            supply.transfer.read_soon([key], self._origin(arrival), 1)
        supply.wires.wait(catalog.changed, lambda: catalog.has(key) or catalog.is_lost(key))
        if not catalog.has(key):
            return None
        placing.write(made := supply.scratch.new_path(),
                      itertools.chain(catalog.read(key), arrival.lines))
        return supply.stager.lend(made, disk.look(made.parent, made.name), is_announced=True,
                                  is_draft=True)

    # ---- the requests of the preloaded library ----
    def size_of(self, inode: int) -> str:
        return str(arrival.size_bytes) if (arrival := self.by_inode.get(inode)) else "-"

    def spare(self, inode: int) -> None:
        """Leaves a placeholder alone until release(), because the program changes its name.

        No call replaces a name only if it still is the placeholder's. So place() could undo a
        deletion, or displace a file that the program has just put there.
        """
        if arrival := self.by_inode.get(inode):
            arrival.spared_until_s = time.monotonic() + OPEN_S

    def release(self, inode: int) -> None:
        """Returns when the keeper has let go of a file whose name the program has taken away."""
        if arrival := self.by_inode.get(inode):
            arrival.spared_until_s = 0.0
        cached.await_accesses()

    def path_of(self, arrival: Arrival) -> str:
        """Returns where a reader finds the file, which may have been renamed or deleted meanwhile.

        A path in the folder begins with a dot. Empty: the reader is to open its own name again.
        """
        if not arrival.is_whole:
            return ""
        return next((f"./{path}" for path in self._mirror.names(arrival.file.inode)
                     if self._mirror.get(path).found.stamp == arrival.file.stamp),
                    str(arrival.made or ""))

    def wait_for(self, arrival: Arrival, even_if_lost: bool = True) -> None:
        """Waits for a file. even_if_lost: if it was overwritten too early, for its next version."""
        supply, key, since_s = self._supply, arrival.entry.key, time.monotonic()
        origin, inode = self._origin(arrival), arrival.inode

        def is_over() -> bool:
            return arrival.is_whole or (supply.catalog.is_lost(key)
                                        and not (even_if_lost and self._mirror.names(inode)))

        with supply.catalog.changed:
            arrival.readers.append(since_s)
            self.awaited.append(arrival)
        supply.transfer.read_soon([key], origin, 1)
        supply.wires.wait(supply.catalog.changed, is_over)
        supply.transfer.read_soon([key], origin, -1)
        with supply.catalog.changed:
            arrival.used_s = time.monotonic()
            arrival.readers.remove(since_s)
            self.awaited.remove(arrival)

    # ---- when the content is in the pool ----
    def write(self, arrival: Arrival) -> bool:
        """Copies an arrived content out of the pool, and returns False if it is gone.

        A link would not do, because the program may overwrite its file in place.
        """
        catalog, key = self._supply.catalog, arrival.entry.key
        catalog.need([key], FOLDER, 1)
        if not arrival.made and catalog.has(key):
            arrival.is_whole = False
            placing.write(made := self._supply.scratch.new_path(), catalog.read(key))
            arrival.made = made
        catalog.need([key], FOLDER, -1)
        return bool(arrival.made)

    def place(self, arrival: Arrival) -> None:
        """Gives the file the placeholder's names.

        It keeps no name of Viaduct's, which would show in its ctime and keep it alive on NFS.
        """
        if not (made := arrival.made) or time.monotonic() < arrival.spared_until_s:
            return
        node = disk.look(arrival.node.parent, arrival.node.name)    # the program may touch it
        if not arrival.is_whole:
            placing.write(made, arrival.lines, "ab")
            placing.set_attributes(made, node)
        found = disk.look(made.parent, made.name)
        fingerprint = tails.fingerprint_of(made, arrival.path, found._replace(
            kind=LOG if arrival.lines else arrival.entry.kind))
        self.before_naming(made, arrival)
        paths, placed = self._mirror.names(arrival.inode), made
        for path in paths:
            shown, target, source = self._mirror.get(path), self._root / path, made
            folder = disk.look(target.parent, ".")
            if path != paths[-1]:
                os.link(made, source := self._supply.scratch.new_path())
            if placing.put(source, target, shown.found):
                placed = target
                placing.set_time(target.parent, folder.mtime_ns)    # programs sort saves by it
                # With the earlier mode and time, so that the next look sees a change of them.
                known = found._replace(mode=shown.found.mode, mtime_ns=shown.found.mtime_ns)
                self._mirror.set(path, shown._replace(found=known, fingerprint=fingerprint))
            elif source != made:
                source.unlink()
        if placed != made:
            made.unlink(missing_ok=True)
            if arrival.node.lstat().st_nlink > 1:   # a new hard link must get the same file
                with contextlib.suppress(*disk.VANISHED):
                    os.link(placed, made)
                    if made.lstat().st_ino != found.inode:
                        made.unlink()
        if (last := disk.look(arrival.node.parent, arrival.node.name)) != node and (
                disk.look(placed.parent, placed.name).stamp == found.stamp):
            placing.set_attributes(placed, last)
        with self._supply.catalog.changed:
            arrival.made = made if made.exists() else None
            arrival.file, arrival.is_whole = found, True
            arrival.used_s = time.monotonic() - (0 if arrival.readers else OPEN_S)
            self._supply.catalog.changed.notify_all()

    def place_late_link(self, path: str, found: Entry) -> bool:
        """Gives the file to a link that its placeholder got during place(). False: it is none."""
        arrival = self.by_inode.get(found.inode)
        if not (arrival and arrival.is_whole and arrival.made) or (
                self._mirror.names(found.inode) or time.monotonic() < arrival.spared_until_s):
            return False
        os.link(arrival.made, link := self._supply.scratch.new_path())
        folder = disk.look((target := self._root / path).parent, ".")
        if is_placed := placing.put(link, target, found):
            placing.set_time(target.parent, folder.mtime_ns)
        link.unlink(missing_ok=True)
        return is_placed

    def tidy(self) -> None:
        for inode, arrival in list(self.by_inode.items()):
            with self._supply.catalog.changed:
                if arrival.readers or self._mirror.names(inode):
                    arrival.used_s = time.monotonic()
                idle_s, made = time.monotonic() - arrival.used_s, None
                if idle_s > OPEN_S and arrival.is_whole:
                    made, arrival.made = arrival.made, None
            if made:
                made.unlink(missing_ok=True)
            if idle_s > KEPT_S and not arrival.made:
                self.by_inode.pop(inode).node.unlink(missing_ok=True)
                if arrival.is_pinned:
                    self._supply.transfer.read_soon([arrival.entry.key], self._origin(arrival), -1)
