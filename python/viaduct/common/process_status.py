"""Reads what the kernel says about a process in /proc/PID/stat. No torch."""
from __future__ import annotations

from collections import defaultdict
from typing import Literal, NamedTuple


class Status(NamedTuple):
    """Describes a process at one moment."""

    has_ended: bool
    parent: int
    group: int
    began_ticks: int    # since the boot
    arguments: range    # the addresses of the command line; empty where a sandbox hides them
    environment: range


def status_of(pid: int | Literal["self"]) -> Status | None:
    """Returns the status of a process, or None if /proc does not show it."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            # The name may hold anything, also parentheses.
            state, *numbers = file.read().rpartition(b")")[2].split()
    except (OSError, ValueError):
        return None
    field = defaultdict(int, enumerate(map(int, numbers), 4))       # as proc(5) counts them
    return Status(state in b"ZX", field[4], field[5], field[22], range(field[48], field[49]),
                  range(field[50], field[51]))


def own_status() -> Status:
    """Returns the status of this process, even if /proc shows it under another number."""
    if status := status_of("self"):
        return status
    raise OSError("cannot read /proc/self/stat")
