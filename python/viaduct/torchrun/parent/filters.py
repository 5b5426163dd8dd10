"""Finds the processes of a program that SIGTERM should spare, such as `tee` behind the rank."""
from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Collection, Sequence

from ...common.process_status import status_of
from .. import processes


def _input(pid: int) -> str:
    with contextlib.suppress(OSError):
        return os.readlink(f"/proc/{pid}/fd/0")
    return ""


def members(groups: Collection[int], keeper: int) -> list[int]:
    """Returns the processes of these groups except the keeper, the oldest first."""
    found = []
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            if pid != keeper and os.getpgid(pid) in groups and (status := status_of(pid)):
                found.append((status.began_ticks, pid))
    return [pid for _, pid in sorted(found)]


def others(pids: Sequence[int], rank_pid: int) -> list[int]:
    """Returns these processes without the filters among them.

    A filter reads from a pipe, and ends with its input. If it ended earlier, the rank's next
    print() would fail, and with it the save of its handler.
    """
    # Such as xargs, which would start the next training.
    starters = rank_pid, *processes.starters_of(rank_pid)
    inherited = _input(os.getpid()), _input(rank_pid)
    return [pid for pid in pids if pid in starters or (source := _input(pid)) in inherited
            or not source.startswith("pipe:")]


def _sources(pid: int) -> set[str]:
    """Returns the pipes, sockets and devices from which that process can read."""
    found = set()
    for name in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            mode = os.stat(link := f"/proc/{pid}/fd/{name}").st_mode
            if os.lstat(link).st_mode & stat.S_IRUSR and not (
                    stat.S_ISREG(mode) or stat.S_ISDIR(mode)):
                found.add(os.readlink(link))
    return found


def may_serve(pid: int) -> bool:
    """Returns whether the rank may wait for that process, as for one that reads its output."""
    try:
        return not _sources(pid) <= {os.devnull, *_sources(os.getpid())}
    except OSError:
        return True
