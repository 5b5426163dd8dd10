"""Finds the processes of a program that SIGTERM should spare, such as `tee` behind the rank."""
from __future__ import annotations

import contextlib
import os
from pathlib import Path

PARENT, BEGAN = 1, 19   # in /proc/PID/stat, behind the name


def _input(pid: int) -> str:
    with contextlib.suppress(OSError):
        return os.readlink(f"/proc/{pid}/fd/0")
    return ""


def others(group: int, rank_pid: int) -> list[int]:
    """Returns the group's processes without its filters, the oldest first; nothing if it has none.

    A filter reads from a pipe, and ends with its input. If it ended earlier, the rank's next
    print() would fail, and with it the save of its handler.
    """
    found, parents, starters = [], {}, [rank_pid]
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        with contextlib.suppress(OSError):
            if pid != group and os.getpgid(pid) == group:
                fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
                parents[pid] = int(fields[PARENT])
                found.append((int(fields[BEGAN]), pid, _input(pid)))
    while starters[-1] in parents:      # such as xargs, which would start the next training
        starters.append(parents.pop(starters[-1]))
    inherited = _input(os.getpid()), _input(rank_pid)
    kept = [pid for _, pid, source in sorted(found)
            if pid in starters or source in inherited or not source.startswith("pipe:")]
    return kept if rank_pid in kept and len(kept) < len(found) else []
