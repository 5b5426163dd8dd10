"""Stops the run before the program reads a doubtful file. It runs in the keeper.

While a disk has such a file, the preloaded library asks before each read in the folder.
"""
from __future__ import annotations

from typing import Callable

from ....common.native.link import Link
from ..files.entries import FILE, LOG
from ..saves import doubtful
from . import board
from .nodes import Nodes
from .parts import Parts

NOTICE = "file_in_doubt"
REPEAT_S = 10.0     # a coordinator may die between a notice and the stop that follows it


class Doubts:
    """Tracks doubtful files through renames, until the program replaces them.

    A log of the copy can mislead only a resume, so its doubt ends with the first step.
    """

    def __init__(self, parts: Parts, nodes: Nodes, link: Link, look: Callable[[], None]) -> None:
        self._parts, self._nodes, self._link, self._look = parts, nodes, link, look
        self._texts: dict[tuple[object, int], str] = {}
        self._of_logs: dict[tuple[object, int], str] = {}
        self._late: dict[str, int] = {}     # the sizes of doubtful.late_logs()
        self._read: dict[str, int] = {}     # those that the program has read, with the size then
        self._grown: set[str] = set()       # and has added to since, before its first step
        self.is_accepted = False    # the spec makes information of the stop
        self.is_misled = False      # no save may count from now on

    def _version(self, path: str) -> tuple[object, int]:
        entry = self._parts.mirror.get(path).entry
        return entry.key, entry.mtime_ns

    def _size(self, path: str) -> int:
        return self._parts.mirror.get(path).found.size_bytes

    def _show(self) -> None:
        self._nodes.show({board.HAS_DOUBTS: bool(self._texts or self._of_logs or self._late)})

    def begin(self, causes: doubtful.Causes, late: dict[str, int]) -> None:
        """Takes the doubts about the restored files."""
        for path, cause in causes.items():
            entry = self._parts.mirror.get(path).entry
            if entry.kind == FILE or doubtful.may_mislead(path, entry):
                texts = self._of_logs if entry.kind == LOG else self._texts
                texts[self._version(path)] = doubtful.stop_text(path, cause)
        self._late = late
        self._show()

    def add(self, path: str, text: str) -> None:
        """Doubts the version that this path shows now. text: of the stop, with the remedy."""
        if self._parts.mirror.get(path).entry.has_bytes:
            self._texts[self._version(path)] = text
            self._show()

    def after_look(self) -> None:
        if not self._nodes.moment:
            self._grown.update(path for path, size_bytes in self._read.copy().items()
                               if self._size(path) > size_bytes)
            self.is_misled = bool(self._grown) and not self.is_accepted
        elif self._of_logs or self._late:
            self._of_logs, self._late = {}, {}
            self._show()
            if self._grown:     # only now, because a program with no step left skips no data
                self._tell(doubtful.LATE_TEXT.format(path=min(self._grown)))

    def _tell(self, text: str) -> None:
        self._link.notice(NOTICE, self._parts.journal.start.step, text)

    def read(self, inode: int) -> None:
        """Checks and notes any open for reading except "a+", with which many programs only log."""
        self.check(inode)
        for path in self._parts.mirror.names(inode):
            if (restored_bytes := self._late.get(path)) is not None:
                self._read.setdefault(path, max(restored_bytes, self._size(path)))

    def check(self, inode: int) -> None:
        """Returns only if the program may read that file. 0: Viaduct cannot see what it reads."""
        self._look()    # the file may have arrived, or got another name, just now
        paths = self._parts.mirror.names(inode)
        text = max((texts.get(each, "") for texts in (self._texts, self._of_logs)
                    for each in (map(self._version, paths) if inode else list(texts))), default="")
        while text:
            self._tell(text)
            if self.is_accepted or self._parts.supply.wires.ended.wait(REPEAT_S):
                return
