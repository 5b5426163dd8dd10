"""Tells all ranks, and the user, that a process waits for the folder. No group times out then."""
from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Iterator

from ....common.native.link import Link
from ....common.size_text import size_text
from ..files.entries import Entry
from . import board
from .nodes import Nodes
from .parts import Parts

KEY = b"folder-waits"
TICK_S, SHOW_S = 0.1, 1.0
ANSWER_S = 10.0     # the other sites have said by then whether they expect a file of this one


def describe(path: str, arrived_bytes: int, size_bytes: int) -> str:
    return f"{path} ({100 * arrived_bytes // max(size_bytes, 1)} % of {size_text(size_bytes)})"


class Waits:
    def __init__(self, parts: Parts, nodes: Nodes, link: Link) -> None:
        self._parts, self._nodes, self._link = parts, nodes, link
        self._wires, sites = parts.supply.wires, parts.supply.sites
        self._keepers = sorted({sites.ranks[disk] for disk in parts.journal.start.disks})
        self._lock = threading.RLock()
        self._told: dict[int, tuple[bool, bool]] = {}       # by keeper
        self._calls_s: list[float] = []     # since when each call waits
        self._expects_until_s = 0.0
        self.held: list[tuple[str, Entry]] = []     # what calls wait for, without placeholders
        self._wires.listen(KEY, {"waits": self._hear})
        if len(self._keepers) > 1:
            self._wires.spawn(self._run)

    @contextlib.contextmanager
    def of_call(self) -> Iterator[None]:
        self._calls_s.append(since_s := time.monotonic())
        try:
            yield
        finally:
            self._calls_s.remove(since_s)

    def expect_files(self) -> None:
        if len(self._keepers) > 1:
            self._expects_until_s = time.monotonic() + ANSWER_S
            self._tell()

    def _awaited(self) -> list[tuple[str, Entry]]:
        arrivals = self._parts.arrivals
        return [(arrivals.name_of(each), each.entry) for each in list(arrivals.awaited)]

    def _tell(self) -> None:
        with self._lock:
            now_s, catalog = time.monotonic(), self._parts.supply.catalog
            # A lost file comes when its writer closes it again, which may be a real hang.
            is_waiting = any(now_s - each > TICK_S for each in list(self._calls_s)) or not all(
                catalog.is_lost(entry.key) for _, entry in self._awaited())
            own = is_waiting, is_waiting or now_s < self._expects_until_s
            if own != self._told.get(self._wires.rank, (False, False)):
                self._wires.send(self._keepers, KEY, "waits", *own)

    def _hear(self, keeper: int, is_waiting: bool, expects: bool) -> None:
        with self._lock:
            self._told[keeper] = is_waiting, expects
            self._nodes.show(dict(zip((board.IS_EXCUSED, board.EXPECTS_FILES),
                                      map(any, zip(*self._told.values())))))

    def _run(self) -> None:
        supply, shown, shown_s = self._parts.supply, "", 0.0
        while not self._wires.ended.wait(TICK_S):
            self._tell()
            if time.monotonic() - shown_s < SHOW_S:
                continue
            if self._parts.arrivals.needed():
                self.expect_files()
            files = self._awaited() or [each for each in self.held
                                        if not supply.catalog.has(each[1].key)]
            text = "".join(describe(path, supply.transfer.arrived_bytes(entry.key),
                                    entry.size_bytes) for path, entry in files[:1])
            if text or shown:
                self._link.waits_for(text)
            shown, shown_s = text, time.monotonic()
