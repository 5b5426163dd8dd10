"""Stops the run before the program reads a doubtful file. It runs in the keeper.

While a disk has such a file, the preloaded library asks before each read in the folder.
"""
from __future__ import annotations

from typing import Callable

from ....common.native.link import Link
from . import board
from .nodes import Nodes
from .parts import Parts

NOTICE = "file_in_doubt"
REPEAT_S = 10.0     # a coordinator may die between a notice and the stop that follows it


class Doubts:
    """A doubt follows its file through renames, and ends when the program replaces that file."""

    def __init__(self, parts: Parts, nodes: Nodes, link: Link, look: Callable[[], None]) -> None:
        self._parts, self._nodes, self._link, self._look = parts, nodes, link, look
        self._texts: dict[tuple[object, int], str] = {}
        self.is_accepted = False    # the spec makes information of the stop

    def _version(self, path: str) -> tuple[object, int]:
        entry = self._parts.mirror.get(path).entry
        return entry.key, entry.mtime_ns

    def add(self, path: str, text: str) -> None:
        """Doubts the version that this path shows now. text: of the stop, with the remedy."""
        if self._parts.mirror.get(path).entry.has_bytes:
            self._texts[self._version(path)] = text
            self._nodes.show({board.HAS_DOUBTS: True})

    def _text(self, inode: int) -> str:
        versions = map(self._version, self._parts.mirror.names(inode)) if inode else self._texts
        return max((self._texts.get(each, "") for each in list(versions)), default="")

    def read(self, inode: int) -> None:
        """Returns only if the program may read that file. 0: Viaduct cannot see what it reads."""
        self._look()    # the file may have arrived, or got another name, just now
        if not (text := self._text(inode)):
            return
        while True:
            self._link.notice(NOTICE, self._parts.journal.start.step, text)
            if self.is_accepted or self._parts.supply.wires.ended.wait(REPEAT_S):
                return
