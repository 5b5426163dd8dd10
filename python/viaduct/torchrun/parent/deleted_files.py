"""Lets another process free the deleted files that a parent still has open at its end.

Some disks need a second to free a large file. The agent learns of a parent's end only after that,
and the restart of all ranks would wait.
"""
from __future__ import annotations

import contextlib
import os
import stat

from ...spare.orders import inheritable


def _deleted() -> list[int]:
    found = []
    for fd in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):      # the listing's own
            if stat.S_ISREG((status := os.fstat(fd)).st_mode) and not status.st_nlink:
                found.append(fd)
    return found


def hand_over() -> None:
    """Starts a shell that holds those files until this process has ended."""
    with contextlib.suppress(OSError):
        if held := _deleted():
            watched, _ = os.pipe()      # the other end closes with this process
            actions: list[tuple[int, ...]] = [(os.POSIX_SPAWN_DUP2, watched, 0)]
            for fd in held:
                os.set_inheritable(fd, True)
            # It must not keep the run's lock, or an output that someone reads to its end.
            actions += [(os.POSIX_SPAWN_CLOSE, fd) for fd in inheritable() - {0, *held}]
            os.posix_spawn("/bin/sh", ["sh", "-c", "read line"], {}, file_actions=actions)
