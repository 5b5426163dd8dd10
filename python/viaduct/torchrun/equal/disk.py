"""A site's files, and what its ranks have done with them. The site's first parent keeps this.

A record has a stamp of the file's size and time. A read with a new stamp is compared again, and
counts as a write of this site. After an edit of a module, only a read of its `.pyc` file counts,
because a warning or a traceback reads the source too.

If a rank's stamp differs from that of its site's first node, the two nodes compare their first
digests. A node may have its own disk. Nodes with a shared disk read nothing twice.
"""
from __future__ import annotations

import contextlib
import math
import os
import time
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from ..version.pinned import Pins
from . import trace
from .differences import BEFORE_START, Side
from .places import IGNORED, INPUT, Places, above, real_folder

PATHS_MAX = 2_000_000       # of each use
LISTED_MAX = 1000
CONFIRMED_MAX = 50          # at a time
TICK_NS = 20_000_000        # a file's times come from a coarse clock


class Write(NamedTuple):
    time_ns: int
    is_sure: bool       # or else the file was only opened for reading and writing
    rank: int = -1      # none for an earlier start


class Disk:
    def __init__(self, places: Places, pins: Pins, memory: str, began_ns: int) -> None:
        """Recalls the written paths that the file `memory` keeps. began_ns: of this start."""
        self.places, self._pins, self._memory = places, pins, memory
        self._pinned_names = set(map(os.path.basename, [*pins.code, *pins.edited]))
        self.began_ns = began_ns
        self.reads: dict[str, int] = {}         # the last known time
        self.absolute: set[str] = set()         # the reads and misses with an absolute path
        self.misses: dict[str, int] = {}
        self.failed_opens: set[str] = set()     # among the misses
        self._lone: set[str] = set()            # only rank 0 has read these
        self._contents: set[int] = set()        # a hash of each path and stamp that was read
        self._read_before: dict[str, int] = {}  # when a path with several stamps had its first
        self._restamped: deque[str] = deque()
        self._last_write = 0, ""
        self.writes: dict[str, Write] = {}
        # The folders whose listing had other names than at rank 0, and whether they were relative.
        self.listed: dict[str, bool] = {}
        self.modules: dict[str, str] = {}       # the paths by name
        # With the rank, the stamp of its file or 0, and whether the path is new.
        self.new_reads: deque[tuple[str, int, int, bool]] = deque()
        self.new_writes: deque[str] = deque()
        self._unsure: deque[str] = deque()
        self.written_elsewhere: deque[str] = deque()    # news from the other sites
        self.watched: set[str] = set()          # each read of these is new
        with contextlib.suppress(OSError):
            for use, time_ns, path, *_ in trace.decode(os.fsdecode(Path(memory).read_bytes())):
                self.writes[path] = Write(time_ns, is_sure=True)
                if use != trace.WRITE:
                    del self.writes[path]
        self.new_writes.extend(self.writes)

    def take(self, rank: int, records: str) -> None:
        kept = []
        for use, time_ns, path, is_relative, stamp in trace.decode(records):
            if use in (trace.WRITE, trace.UPDATE):
                kept += self._take_write(path, Write(time_ns, use == trace.WRITE, rank))
                continue
            if use == trace.SOURCE and self._is_edited_since_read(path):
                continue    # the program runs the old code; a new import also reads a new .pyc
            is_read = use in (trace.READ, trace.SOURCE)
            known = self.reads if is_read else self.misses
            if not (before_ns := known.get(path, 0)) and len(known) >= PATHS_MAX:
                continue
            known[path] = max(time_ns, before_ns)
            if not (is_relative or before_ns):
                self.absolute.add(path)
            if is_read:
                self._take_read(path, rank, stamp, before_ns)
            elif use == trace.FAILED:
                self.failed_opens.add(path)
        self._remember(kept)

    def _is_edited_since_read(self, path: str) -> bool:
        return path in self.reads and (changed_ns := self.changed_ns(path)) > self.reads[path] and (
            not self.write_of(path, changed_ns))

    def _take_read(self, path: str, rank: int, stamp: int, before_ns: int) -> None:
        if rank:
            self._lone.discard(path)
        elif not before_ns:
            self._lone.add(path)
        is_other = bool(stamp) and (content := hash((path, stamp))) not in self._contents
        if is_other and len(self._contents) < 2 * PATHS_MAX:
            self._contents.add(content)
        if is_other and before_ns:
            self._read_before.setdefault(path, before_ns)
            self._restamped.append(path)
        if (is_new := not before_ns or path in self.watched) or is_other:
            self.new_reads.append((path, rank, stamp, is_new))

    def take_listed(self, _rank: int, folder: str, is_relative: bool) -> None:
        if len(self.listed) < LISTED_MAX and self.places.kind(folder) == INPUT:
            self.listed[folder] = is_relative

    def _remember(self, records: Sequence[str]) -> None:
        if records:
            with contextlib.suppress(OSError), open(os.open(
                    self._memory, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600), "wb") as file:
                file.write(os.fsencode("".join(records)))

    def forget(self, path: str) -> None:
        """Lets the next start compare this file again, although the program has written it."""
        self._remember([trace.encode(trace.MISS, 0, each)
                        for each in {*above(path), *above(os.path.realpath(path))}
                        if each in self.writes])

    def _take_write(self, given: str, write: Write) -> list[str]:
        """Notes a write, and returns its records for later starts."""
        kept: list[str] = []
        if self.places.kind(given) == IGNORED or len(self.writes) >= PATHS_MAX:
            return kept
        folder, _, name = given.rpartition("/")
        self._last_write = time.time_ns(), given
        for path in {given, os.path.join(real_folder(folder or "/"), name)}:
            before = self.writes.get(path)
            if before is None or write.is_sure > before.is_sure:
                self.writes[path] = write
                (self.new_writes if write.is_sure else self._unsure).append(path)
                kept += [trace.encode(trace.WRITE, write.time_ns, path)] * write.is_sure
            elif before.rank < 0:
                self.writes[path] = before._replace(rank=write.rank)
        return kept

    def quiet_ns(self) -> int:
        """Returns the time since the program has begun its newest file, or has added to it."""
        last_ns, path = self._last_write
        return time.time_ns() - max(last_ns, self.changed_ns(path))

    def confirm_writes(self) -> None:
        """Looks whether some files have changed, which were opened for both or have a new stamp."""
        while self._restamped:
            if self.changed_ns(path := self._restamped.popleft()) > self._read_before[path]:
                self.new_writes.append(path)
        for _ in range(min(len(self._unsure), CONFIRMED_MAX)):
            path = self._unsure.popleft()
            write = self.writes[path]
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

    def changed_ns(self, path: str) -> int:
        """Returns when the program's file has changed during this start, or 0."""
        with contextlib.suppress(OSError):
            # A file server's clock may be ahead, and then an old file's time lies in the future.
            if self.began_ns < (changed_ns := os.stat(path).st_ctime_ns) <= time.time_ns():
                return changed_ns * (self.source(path) == path)
        return 0

    def write_of(self, path: str, changed_ns: int) -> Write | None:
        """Finds the program's write of the file, or its rename of a folder above the file."""
        for each in (*above(path), *above(os.path.realpath(path))):
            write = self.writes.get(each)
            if write and (write.is_sure or changed_ns >= write.time_ns - TICK_NS):
                return write
        return None

    def side(self, path: str) -> tuple[Side, int]:
        """Returns what this site knows of a path, and the rank that may still write it, or -1."""
        size_bytes = changed_ns = 0
        with contextlib.suppress(OSError):
            status = os.stat(source := self.source(path))
            size_bytes, changed_ns = status.st_size, status.st_ctime_ns * (source == path)
        write = self.write_of(path, changed_ns)
        changed_ns = self.changed_ns(path)
        read = [each for each in (path, os.path.realpath(path)) if each in self.reads]
        read_ns = max(map(self.reads.__getitem__, read), default=0)
        is_replaced = read_ns > changed_ns > self._read_before.get(path, math.inf)
        written_ns = 0 if write is None else (
            write.time_ns if write.time_ns >= self.began_ns else BEFORE_START)
        return Side(self.places.shown(path), self.places.true_kind(path), size_bytes,
                    read_ns > changed_ns, written_ns, changed_ns > 0 and write is None,
                    is_open=False, replaced_ns=changed_ns * is_replaced,
                    is_lone=self._lone.issuperset(read)), write.rank if write else -1
