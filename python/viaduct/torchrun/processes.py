"""Names processes so that a name never leads to another process. No torch.

A number alone may: it differs inside a container, and the kernel reuses it. So a name has the
number and the start time, as the rank's parent sees them. channel.own_name() gives a process its
name. Names fit into 64 bits, and 0 is nobody.
"""
from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from ..common.process_status import status_of

_PID_BITS = 22      # PID_MAX_LIMIT of Linux


def name_of(pid: int) -> int:
    """Returns a process's name. One that /proc does not show gets a name that leads nowhere."""
    status = status_of(pid)
    return status.began_ticks << _PID_BITS | pid if status else pid << _PID_BITS


def number_in(name: int) -> int:
    """Returns the number that the process had. Another one may have it by now."""
    return name % (1 << _PID_BITS)


def exists(name: int) -> bool:
    """Returns whether the process exists, as it does until its parent has taken its exit code."""
    return bool(number_in(name)) and name_of(number_in(name)) == name


def pid_of(name: int) -> int:
    """Returns the number of that process while it runs, and else 0."""
    status = status_of(pid := number_in(name))
    return pid if status and not status.has_ended and status.began_ticks == name >> _PID_BITS else 0


def send(name: int, signal_number: int) -> None:
    if pid := pid_of(name):
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal_number)


# The pid of the process that stands in for this parent above a fork of a spare process.
KEEPERS: set[int] = set()


def starters_of(pid: int) -> list[int]:
    """Returns the processes between this one and its descendant `pid`, the oldest first."""
    found: list[int] = []
    while status := status_of(pid):
        if (pid := status.parent) == os.getpid() or pid in KEEPERS:
            return found
        found.insert(0, pid)
    return []


BESIDE_PROGRAM: set[int] = set()    # the pids of a parent's children that do Viaduct's own work


def descendants(pid: int) -> Iterator[int]:
    children = []
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError):
                children += Path(f"/proc/{pid}/task/{thread}/children").read_text().split()
    for keeper in KEEPERS if pid == os.getpid() else ():
        yield from descendants(keeper)
    for child in map(int, children):
        if child not in BESIDE_PROGRAM:
            yield child
            yield from descendants(child)


def differs_in(pid: int, *links: str) -> bool:
    """Returns whether one of these links in /proc, such as ns/net, leads elsewhere than ours."""
    with contextlib.suppress(OSError):
        return not all(os.path.samefile(f"/proc/{pid}/{link}", f"/proc/self/{link}")
                       for link in links)
    return False


def is_contained(pid: int) -> bool:
    """Returns whether that process sees other files or processes than this one."""
    return differs_in(pid, "ns/mnt", "ns/pid", "root")
