"""The records of worker/preload/reads.c: what one rank's processes read, write and miss. No torch.

The sites compare what the ranks open, and guess no path from names, because programs compute their
paths and import modules late. A first open costs one append, and a further open only a look into a
shared table.
"""
from __future__ import annotations

import mmap
import os
import re
import threading
from collections.abc import Iterable, Iterator
from typing import Callable

from ...common.traces import SLOT_WORDS, SLOTS, Files

READ, WRITE, UPDATE = "rwu"     # UPDATE: opened for both, so it may have been written
MISS, FAILED = "mf"             # of a question such as exists(), and of an open
SOURCE = "s"                    # a read of a .py file itself, as for the text of a warning
PROBES_MAX = 64
CHUNK_BYTES = 1 << 18
WATCHED_MAX = 1000

_RECORD = re.compile(r"([rwumfRWUMF]) (\d{1,20})(?:,(\d{1,20}))? (/[^\0]{0,8191})\0")
_PYC = re.compile(r"/__pycache__/([^/.]+)\.[^/]*\.pyc$")


def encode(use: str, time_ns: int, path: str, is_relative: bool = False) -> str:
    return f"{use.upper() if is_relative else use} {time_ns} {path}\0"


def stamp_of(path: str) -> int:
    """Returns a stamp that tells a file from its successor and another disk's. 0: it is missing."""
    try:
        status = os.stat(path)
    except OSError:
        return 0
    return ((status.st_size << 20) + status.st_mtime_ns) % (1 << 64)


def decode(records: str) -> Iterator[tuple[str, int, str, bool, int]]:
    """Yields the use, the time, the path, whether it was given as a relative one, and a stamp.

    It skips what a full disk has torn. Python reads a module's cache in place of its source.
    """
    for letter, time_ns, stamp, path in _RECORD.findall(records):
        use, is_relative = letter.lower(), letter.isupper()
        if "/__pycache__/" in path:
            if use != READ:
                continue
            path = _PYC.sub(r"/\1.py", path)
        elif use == READ and path.endswith(".py"):
            use = SOURCE
        yield use, int(time_ns), path, is_relative, int(stamp or 0)


def _hash_of_read(path: str) -> int:
    value = 0xcbf29ce484222325
    for byte in os.fsencode(path):
        value = (value ^ byte) * 0x100000001b3 % (1 << 64)
    return value ^ ord(READ) << 32 | 1 << 63


class Trace:
    def __init__(self, files: Files, give: Callable[[str], None]) -> None:
        """Opens the trace's files. give: gets the new records at each pump()."""
        self._give, self._lock = give, threading.Lock()
        self._log, self._offset = os.open(files.log, os.O_RDONLY), 0
        with open(files.seen, "r+b") as file:
            self._seen = memoryview(mmap.mmap(file.fileno(), 0)).cast("Q")
        self._watched: dict[str, tuple[int, int]] = {}      # the hash, and the last time given

    def watch(self, paths: Iterable[str]) -> None:
        """Lets each later pump give the last read of these paths, and not only the first."""
        for path in paths:
            if len(self._watched) < WATCHED_MAX:
                self._watched.setdefault(path, (_hash_of_read(path), 0))

    def _last_ns(self, value: int) -> int:
        for probe in range(PROBES_MAX):
            at = ((value ^ value >> 32) + probe) % SLOTS * SLOT_WORDS
            if self._seen[at] in (0, value):
                return self._seen[at + 1]
        return 0

    def pump(self) -> None:
        with self._lock:
            size_bytes = os.fstat(self._log).st_size
            while self._offset < size_bytes:
                data = os.pread(self._log, CHUNK_BYTES, self._offset)
                if not (end := data.rfind(b"\0") + 1):
                    break
                self._offset += end
                self._give(os.fsdecode(data[:end]))
            for path, (value, given_ns) in self._watched.copy().items():
                if (last_ns := self._last_ns(value)) != given_ns:
                    self._watched[path] = value, last_ns
                    self._give(encode(READ, last_ns, path))
