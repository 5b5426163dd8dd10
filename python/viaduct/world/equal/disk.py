"""A site's files, and what its ranks have done with them. The site's first parent keeps this."""
from __future__ import annotations

import contextlib
import os
import time
from collections import deque
from pathlib import Path
from typing import NamedTuple

from ..version.pinned import Pins
from . import trace
from .differences import BEFORE_START, Side
from .places import IGNORED, Places, above, real_folder

PATHS_MAX = 2_000_000       # of each use
CONFIRMED_MAX = 50          # at a time
TICK_NS = 20_000_000        # a file's times come from a coarse clock


class Write(NamedTuple):
    time_ns: int
    is_sure: bool       # or else the file was only opened for reading and writing
    rank: int = -1      # none for an earlier start


class Disk:
    def __init__(self, places: Places, pins: Pins, memory: str) -> None:
        """memory: a file that keeps the written paths for later starts."""
        self.places, self._pins, self._memory = places, pins, memory
        self._pinned_names = set(map(os.path.basename, [*pins.code, *pins.edited]))
        self.began_ns = time.time_ns()
        self.reads: dict[str, int] = {}         # the last known time
        self.absolute: set[str] = set()         # the reads and misses with an absolute path
        self.misses: dict[str, int] = {}
        self.writes: dict[str, Write] = {}
        self.modules: dict[str, str] = {}       # the paths by name
        self.new_reads: deque[str] = deque()
        self.new_writes: deque[str] = deque()
        self._unsure: deque[str] = deque()
        self.written_elsewhere: deque[str] = deque()    # news from the other sites
        self.watched: set[str] = set()          # each read of these is new
        with contextlib.suppress(OSError):
            for _, time_ns, path, _ in trace.decode(os.fsdecode(Path(memory).read_bytes())):
                self.writes[path] = Write(time_ns, is_sure=True)
                self.new_writes.append(path)

    def take(self, rank: int, records: str) -> None:
        kept = []
        for use, time_ns, path, is_relative in trace.decode(records):
            if use in (trace.WRITE, trace.UPDATE):
                kept += self._take_write(path, Write(time_ns, use == trace.WRITE, rank))
                continue
            known = self.reads if use == trace.READ else self.misses
            before_ns = known.get(path, 0)
            if time_ns > before_ns and len(known) < PATHS_MAX:
                known[path] = time_ns
                if not (is_relative or before_ns):
                    self.absolute.add(path)
                if use == trace.READ and (not before_ns or path in self.watched):
                    self.new_reads.append(path)
        if kept:
            with contextlib.suppress(OSError), open(os.open(
                    self._memory, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), "wb") as file:
                file.write(os.fsencode("".join(kept)))

    def _take_write(self, given: str, write: Write) -> list[str]:
        """Returns the records for later starts."""
        kept: list[str] = []
        if self.places.kind(given) == IGNORED or len(self.writes) >= PATHS_MAX:
            return kept
        folder, _, name = given.rpartition("/")
        for path in {given, os.path.join(real_folder(folder or "/"), name)}:
            before = self.writes.get(path)
            if before is None or write.is_sure > before.is_sure:
                self.writes[path] = write
                (self.new_writes if write.is_sure else self._unsure).append(path)
                kept += [trace.encode(trace.WRITE, write.time_ns, path)] * write.is_sure
            elif before.rank < 0:
                self.writes[path] = before._replace(rank=write.rank)
        return kept

    def confirm_writes(self) -> None:
        """Looks whether some files that were opened for both have changed."""
        for _ in range(min(len(self._unsure), CONFIRMED_MAX)):
            write = self.writes[path := self._unsure.popleft()]
            with contextlib.suppress(OSError):
                if os.stat(path).st_ctime_ns >= write.time_ns - TICK_NS:
                    self.take(write.rank, trace.encode(trace.WRITE, write.time_ns, path))
                elif not write.is_sure:
                    self._unsure.append(path)

    def source(self, path: str) -> str:
        """Returns the file that the program gets for that path: after an edit, the version's."""
        if path.rpartition("/")[2] in self._pinned_names:
            real = os.path.realpath(path)
            copy = self._pins.code.get(real) or self._pins.edited.get(real)
            if copy and not self._pins.own.has(real):
                return copy
        return path

    def exists(self, path: str) -> bool:
        return os.path.exists(self.source(path))

    def write_of(self, path: str, changed_ns: int) -> Write | None:
        """The program may also have renamed a folder above the file."""
        for each in (*above(path), *above(os.path.realpath(path))):
            write = self.writes.get(each)
            if write and (write.is_sure or changed_ns >= write.time_ns - TICK_NS):
                return write
        return None

    def side(self, path: str) -> tuple[Side, int]:
        """Also returns the rank that may still be writing the file, or -1."""
        size_bytes = changed_ns = 0
        with contextlib.suppress(OSError):
            status = os.stat(source := self.source(path))
            size_bytes, changed_ns = status.st_size, status.st_ctime_ns * (source == path)
        write = self.write_of(path, changed_ns)
        # A file server's clock may be ahead, and then an old file's time lies in the future.
        is_changed = self.began_ns < changed_ns <= time.time_ns()
        read_ns = max(self.reads.get(each, 0) for each in (path, os.path.realpath(path)))
        written_ns = 0 if write is None else (
            write.time_ns if write.time_ns >= self.began_ns else BEFORE_START)
        return Side(self.places.shown(path), self.places.true_kind(path), size_bytes,
                    read_ns > changed_ns * is_changed, written_ns, is_changed and write is None,
                    is_open=False), write.rank if write else -1
