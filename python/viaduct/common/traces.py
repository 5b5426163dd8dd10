"""Makes the two files in which preload/reads.c records what a rank's processes open. No torch."""
from __future__ import annotations

import contextlib
import fcntl
import os
import time
from pathlib import Path
from typing import NamedTuple

LIBRARY = "viaduct-preload.so"
LOG, SEEN, BEGAN = "VIADUCT_READS", "VIADUCT_READS_SEEN", "VIADUCT_READS_BEGAN_NS"
SLOTS, SLOT_WORDS = 1 << 20, 3
TABLE_BYTES = 8 * SLOT_WORDS * SLOTS
# Far above a script's own descriptors, so that no file of its own gets the number after a close.
LEAST_DESCRIPTOR = 900


class Files(NamedTuple):
    log: str
    seen: str
    began_ns: int

    @property
    def variables(self) -> dict[str, str]:
        return {LOG: self.log, SEEN: self.seen, BEGAN: str(self.began_ns)}


def in_folder(folder: str) -> Files:
    """Makes that folder too."""
    os.mkdir(folder)
    files = Files(f"{folder}/log", f"{folder}/seen", time.time_ns())
    os.close(os.open(files.log, os.O_RDONLY | os.O_CREAT, 0o600))
    with open(files.seen, "w+b") as file:
        # A write into a hole of a mapping would kill the program when the disk is full.
        os.posix_fallocate(file.fileno(), 0, TABLE_BYTES)
    return files


def _in_memory(size_bytes: int) -> str:
    """The file lasts as long as this process, also through an exec."""
    with open(os.memfd_create("viaduct-reads"), "wb") as file:
        file.truncate(size_bytes)
        return f"/proc/{os.getpid()}/fd/{fcntl.fcntl(file, fcntl.F_DUPFD, LEAST_DESCRIPTOR)}"


def begin_in_rank() -> None:
    """Records the opens of this process and of its children, if the agent has loaded the library.

    A rank of an own loop has no parent that could remove files, so they are in memory.
    """
    with contextlib.suppress(OSError):      # a limit on descriptors or on the size of files
        if LOG not in os.environ and os.fsencode(LIBRARY) in Path("/proc/self/maps").read_bytes():
            files = Files(_in_memory(0), _in_memory(TABLE_BYTES), time.time_ns())
            os.environ.update(files.variables)


def of_rank() -> Files | None:
    if LOG not in os.environ:
        return None
    return Files(os.environ[LOG], os.environ[SEEN], int(os.environ[BEGAN]))
