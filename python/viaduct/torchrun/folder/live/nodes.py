"""The keeper's end of node.py: asks all nodes of a disk, and serves their requests.

In a site of several nodes, each call asks all nodes. inotify shows only the node's own writes, and
Viaduct does not see the calls of groups inside a site.
"""
from __future__ import annotations

import threading
from collections.abc import Collection, Mapping, Sequence
from typing import Callable

from ..exchange.wires import Wires
from .changes import CLOSED, FOLDER, OPEN, RELISTED, WRITTEN, Hints
from .node import TO_KEEPER, TO_NODE, Node


class Nodes:
    def __init__(self, wires: Wires, ranks: Sequence[int], own: Node) -> None:
        """Begins without reports. ranks: those whose parents watch a node."""
        self._wires, self.ranks, self.own = wires, ranks, own
        self._reported, self._showing = threading.Condition(), threading.Lock()
        self._reports: dict[int, tuple[Hints, bool, int]] = {}
        self._written: dict[int, tuple[list[str], bool]] = {}
        self._unanswered: set[int] = set()
        self._words: dict[int, int] = {}
        self._relisted: set[str] = set()    # while the nodes were refreshing them
        self.is_blind = False
        self.moment = 0     # of the last hints; see timeline.py

    def serve(self, handlers: Mapping[str, Callable[..., str | None]]) -> None:
        """Serves the requests of the nodes, each in a thread of its own."""
        def answer(node: int, ticket: int, name: str, numbers: list[int]) -> None:
            text = handlers[name](*numbers) if name in handlers else "-"
            self._wires.send([node], TO_NODE, "answer", ticket, text or "")

        def request(*arguments: object) -> None:
            self._wires.spawn(answer, *arguments)
        self._wires.listen(TO_KEEPER, {"hints": self._hear, "request": request,
                                       "written": self._hear_written})

    def _hear(self, node: int, hints: Hints, is_blind: bool, moment: int) -> None:
        with self._reported:
            self._reports[node] = hints, is_blind, moment
            self._reported.notify_all()

    def _hear_written(self, node: int, paths: list[str], may_lack: bool) -> None:
        with self._reported:
            self._written[node] = paths, may_lack
            self._reported.notify_all()

    def written(self) -> tuple[set[str], bool]:
        """Returns the paths that the ranks have written since, and whether some may be missing."""
        self._written = {}
        self._wires.send(self.ranks, TO_NODE, "written")
        self._wires.wait(self._reported, lambda: len(self._written) == len(self.ranks))
        paths, may_lack = zip(*self._written.values())
        return set().union(*paths), any(may_lack)

    def hints(self, folders: Collection[str], asked: Collection[str],
              links: Collection[str]) -> Hints:
        """Returns what all nodes have changed.

        Each node then watches all new folders, and has none of the changed names in its cache.
        """
        found: Hints = {}
        folders, self._relisted = {*folders, *self._relisted}, set()
        told, moments = set(folders), []
        while True:
            self._reports = {}
            self._wires.send(self.ranks, TO_NODE, "report", list(folders), list(asked), list(links))
            self._wires.wait(self._reported, lambda: len(self._reports) == len(self.ranks))
            found = {path: flags & ~OPEN for path, flags in found.items()}  # each report has all
            for node, (hints, is_blind, moment) in self._reports.items():
                # A node that has written nothing may be a step ahead.
                moments.append((any(flags & WRITTEN for flags in hints.values()), moment))
                self.is_blind = self.is_blind or is_blind
                self._unanswered.update([node] * bool(hints))
                for path, flags in hints.items():
                    found[path] = found.get(path, 0) | flags
                    self._relisted.update([path] * bool(flags & RELISTED and path in told))
            for hints, *_ in self._reports.values():    # one node's close ends no other's writing
                found.update({path: found[path] & ~CLOSED for path, flags in hints.items()
                              if flags & (OPEN | WRITTEN | CLOSED) == OPEN | WRITTEN})
            folders = {path for path, flags in found.items() if flags & (FOLDER | RELISTED)} - told
            told.update(folders)
            if not folders or len(self.ranks) == 1:
                self.moment = max(moments)[1]
                return found

    def show(self, words: Mapping[int, int], ends_look: bool = False) -> None:
        """Sets words of all boards. ends_look: they include all hints so far."""
        with self._showing:
            new = [(index, int(value)) for index, value in words.items()
                   if self._words.get(index, 0) != value]
            self._words.update(new)
            to = self.ranks if new else sorted(self._unanswered) if ends_look else []
            self._wires.send(to, TO_NODE, "words", new, ends_look)
            if ends_look:
                self._unanswered.clear()
