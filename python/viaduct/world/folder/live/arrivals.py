"""Gives a file its name before its content has arrived, and lets readers wait for that content.

The placeholder is a socket that nobody serves. The preloaded library shows it as the file, and
asks here when a process opens it. Any other reader gets an error from the kernel.
"""
from __future__ import annotations

import contextlib
import os
import stat
import time
from dataclasses import dataclass, field
from pathlib import Path

from .. import disk, placing, union
from ..contents.catalog import FOLDER
from ..contents.supply import Supply
from ..entries import LOG, SOCKET, Entry
from . import tails
from .mirror import Mirror

KEPT_S = 60.0       # another node's cache may show a placeholder for so long after it has gone
OPEN_S = 5.0        # a reader that has got its answer opens the file within this time


@dataclass(eq=False)
class Arrival:
    path: str       # its first name
    entry: Entry
    node: Path      # a further name of the placeholder, so that no other file gets its inode
    inode: int
    size_bytes: int
    lines: list[bytes] = field(default_factory=list)    # that a log has got since
    readers: list[float] = field(default_factory=list)  # since when each waits
    made: Path | None = None
    is_whole: bool = False
    is_pinned: bool = False     # it holds its content, which no version needs any more
    used_s: float = field(default_factory=time.monotonic)


def remove_placeholders(root: Path) -> None:
    """Deletes the placeholders that a start has left.

    The sticky bit tells them from a user's sockets.
    """
    for path in disk.walk(root):
        with contextlib.suppress(*disk.VANISHED):
            mode = os.lstat(f"{root}/{path}").st_mode
            if stat.S_ISSOCK(mode) and mode & stat.S_ISVTX:
                os.unlink(root / path)


class Arrivals:
    """Makes placeholders, and replaces each with its file when the content has arrived.

    Only size_of(), wait_for() and write() may be called without the keeper's lock.
    """

    def __init__(self, root: Path, supply: Supply, mirror: Mirror, has_guests: bool) -> None:
        """Begins without placeholders.

        has_guests: other sites use this disk, and may know its folders by other paths.
        """
        self._has_guests = has_guests
        self._root, self._supply, self._mirror = root, supply, mirror
        self.by_inode: dict[int, Arrival] = {}
        self.awaited: list[Arrival] = []    # once for each reader

    def are_possible(self) -> bool:
        node, link = self._supply.scratch.new_path(), self._supply.scratch.new_path()
        try:
            os.mknod(node, stat.S_IFSOCK | 0o600)
            os.link(node, link)
            return disk.look(link.parent, link.name).stamp == (SOCKET, node.lstat().st_ino)
        except OSError:
            return False
        finally:
            self._supply.scratch.clear()

    def make(self, path: str, entry: Entry, at: Path) -> None:
        node = self._supply.scratch.new_path()
        os.mknod(node, stat.S_IFSOCK | 0o600)
        placing.set_attributes(node, entry, stat.S_ISVTX | 0o400)
        inode = node.lstat().st_ino
        self.by_inode[inode] = Arrival(path, entry, node, inode, entry.size_bytes)
        os.link(node, at)

    def needed(self) -> list[Arrival]:
        return [each for each in list(self.by_inode.values())
                if self._mirror.names(each.inode) or (each.readers and not each.is_whole)]

    def name_of(self, arrival: Arrival) -> str:
        return (*self._mirror.names(arrival.inode), arrival.path)[0]

    def _origin(self, arrival: Arrival) -> int:
        return dict(enumerate(self._supply.sites.ranks)).get(union.site_of(arrival.entry.inode), -1)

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
        with open(made := supply.scratch.new_path(), "wb") as file:
            file.writelines(catalog.read(key))
            file.writelines(arrival.lines)
        entry = supply.stager.lend(made, disk.look(made.parent, made.name), is_announced=True)
        made.unlink()
        return entry

    # ---- the requests of the preloaded library ----
    def size_of(self, inode: int) -> str:
        return str(arrival.size_bytes) if (arrival := self.by_inode.get(inode)) else "-"

    def wait_for(self, inode: int) -> str:
        """Returns a path with the content, which outlasts a deletion. Empty: open it again."""
        if not (arrival := self.by_inode.get(inode)):
            return "-"
        supply, key, since_s = self._supply, arrival.entry.key, time.monotonic()
        origin, name = self._origin(arrival), self.name_of(arrival)

        def is_over() -> bool:
            return arrival.is_whole or (supply.catalog.is_lost(key)
                                        and not self._mirror.names(inode))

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
            return str(arrival.made) if arrival.is_whole and arrival.made and not (
                self._has_guests and self._mirror.get(name).entry.key == key) else ""

    # ---- when the content is in the pool ----
    def write(self, arrival: Arrival) -> bool:
        """Copies an arrived content out of the pool, and returns False if it is gone.

        A link would not do, because the program may overwrite its file in place.
        """
        catalog, key = self._supply.catalog, arrival.entry.key
        catalog.need([key], FOLDER, 1)
        if not arrival.made and catalog.has(key):
            arrival.is_whole = False
            with open(made := self._supply.scratch.new_path(), "wb") as file:
                file.writelines(catalog.read(key))
            arrival.made = made
        catalog.need([key], FOLDER, -1)
        return bool(arrival.made)

    def place(self, arrival: Arrival) -> None:
        if not (made := arrival.made):
            return
        node = disk.look(arrival.node.parent, arrival.node.name)    # the program may touch it
        if not arrival.is_whole:
            with open(made, "ab") as file:
                file.writelines(arrival.lines)
            placing.set_attributes(made, node)
        found = disk.look(made.parent, made.name)
        fingerprint = tails.fingerprint_of(made, arrival.path, found._replace(
            kind=LOG if arrival.lines else arrival.entry.kind))
        for path in self._mirror.names(arrival.inode):
            shown, target = self._mirror.get(path), self._root / path
            folder = disk.look(target.parent, ".")
            os.link(made, link := self._supply.scratch.new_path())
            if placing.put(link, target, shown.found):
                placing.set_time(target.parent, folder.mtime_ns)    # programs sort saves by it
                # With the earlier mode and time, so that the next look sees a change of them.
                known = found._replace(mode=shown.found.mode, mtime_ns=shown.found.mtime_ns)
                self._mirror.set(path, shown._replace(found=known, fingerprint=fingerprint))
            link.unlink(missing_ok=True)
        if (last := disk.look(arrival.node.parent, arrival.node.name)) != node:
            placing.set_attributes(made, last)
        with self._supply.catalog.changed:
            arrival.is_whole = True
            arrival.used_s = time.monotonic() - (0 if arrival.readers else OPEN_S)
            self._supply.catalog.changed.notify_all()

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
