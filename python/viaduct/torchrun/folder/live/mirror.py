"""Remembers which version each path of the site's folder shows. No I/O."""
from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

from ..files.entries import ABSENT, ROOT, SOCKET, Entry, parent_of
from ..files.ledger import Growth


class Shown(NamedTuple):
    entry: Entry = ABSENT       # as all sites know it
    found: Entry = ABSENT       # as the disk had it at the last look
    tag: int = 0
    known: tuple[int, ...] = ()     # the versions that a change of this file replaces
    fingerprint: str = ""       # of a text; see tails.py
    has_grown: bool = False     # it has more lines than its entry
    lines_crc: int = 0      # the CRC-32 of those further lines
    is_appended: bool = False   # its last lines were written with O_APPEND
    has_own_lines: bool = False     # an append has made the last version that this site has sent
    may_grow: bool = True       # further lines do not spoil the content of its entry
    is_young: bool = False      # a further write may have got the same time
    was_open: bool = False
    is_at_offset: bool = False  # a rank has it open without O_APPEND, and has written to it
    may_be_edited: bool = False     # it is open, and one of its writers may not append
    way: int = 0        # in which this site's program has written it; see ways.py

    def with_attributes(self, before: Entry, values: Mapping[str, Any]) -> Shown:
        """Takes a new mode or time, if this is the file that was found as `before`."""
        is_that = self.found.stamp == before.stamp
        return self._replace(found=self.found._replace(**values)) if is_that else self


NOTHING = Shown()


def _unlist(index: dict[int, tuple[str, ...]], inode: int, path: str) -> None:
    if others := tuple(each for each in index.pop(inode, ()) if each != path):
        index[inode] = others


class Mirror:
    def __init__(self) -> None:
        self.paths: dict[str, Shown] = {}
        self.unsent: list[Growth] = []      # own lines that lie before another site's
        self.changed: dict[str, Shown] = {}     # as they were before, until the keeper clears it
        self._children: dict[str, set[str]] = {}
        self._names: dict[int, tuple[str, ...]] = {}
        self._showing: dict[int, tuple[str, ...]] = {}

    def get(self, path: str) -> Shown:
        return self.paths.get(path, NOTHING)

    def children(self, folder: str) -> Collection[str]:
        return self._children.get(folder, ())

    def names(self, inode: int) -> tuple[str, ...]:
        """Returns the paths of a file, or of a placeholder."""
        return self._names.get(inode, ())

    def links(self, path: str) -> tuple[str, ...]:
        """Returns all paths of the file that has this one."""
        return self.names(self.get(path).found.inode)

    def showing(self, inode: int) -> tuple[str, ...]:
        """Returns the paths that show a version, given by the inode that all sites know."""
        return self._showing.get(inode, ())

    def set_bytes(self, path: str, **values: Any) -> None:
        """Notes a write of Viaduct's under all names of the file, so that no look sends it back.

        A link from before this start is left out, because another site may have two files for it.
        """
        stamp = self.get(path).found.stamp
        for name in self.links(path):
            if (shown := self.get(name)).found.stamp == stamp and (shown.tag or name == path):
                self.set(name, shown._replace(**values))

    def set(self, path: str, shown: Shown) -> None:
        before = self.get(path)
        self.changed.setdefault(path, before)
        _unlist(self._names, before.found.inode, path)
        _unlist(self._showing, before.entry.inode, path)
        if shown.entry.has_bytes and shown.entry.inode:
            self._showing[shown.entry.inode] = *self.showing(shown.entry.inode), path
        if shown.found.has_bytes or shown.found.kind == SOCKET:
            self._names[shown.found.inode] = *self.names(shown.found.inode), path
        siblings = self._children.setdefault(parent_of(path), set())
        if shown is NOTHING:
            self.paths.pop(path, None)
            siblings.discard(path)
        else:
            self.paths[path] = shown
            siblings.update({path} - {ROOT})
        if not siblings:
            del self._children[parent_of(path)]
