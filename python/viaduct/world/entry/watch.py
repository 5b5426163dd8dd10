"""Finds programs whose ranks would not train together. No torch.

A Python without the hook cannot tell of itself. Each one with the hook holds HOOKED open, so /proc
shows the others. The search ends with the process group: later processes are the rank's helpers.
"""
from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

from .. import channel

HOOKED, GROUPED = "hooked", "grouped"   # files in the folder of channel.VARIABLE
NO_GROUP = "no_process_group"
FIRST_LOOK_S, LAST_LOOK_S = 0.1, 1.0


def no_group_text(size: int) -> str:
    return (f"the program has made no process group, so each of its {size} ranks works alone, and "
            "no gradient is shared. Turn on its option for distributed training; with Lightning, "
            f"set devices={size}")


def mark_hooked(folder: str) -> None:
    """The file is never closed. Forks inherit it, as they do the hook."""
    os.open(os.path.join(folder, HOOKED), os.O_RDONLY | os.O_CREAT, 0o600)


def mark_grouped(folder: str) -> None:
    Path(folder, GROUPED).touch()


def is_grouped(folder: str) -> bool:
    return Path(folder, GROUPED).exists()


def _descendants(pid: int) -> Iterator[int]:
    children = []
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError):
                children += Path(f"/proc/{pid}/task/{thread}/children").read_text().split()
    for child in map(int, children):
        yield child
        yield from _descendants(child)


def _holds(pid: int, path: str) -> bool:
    for descriptor in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(f"/proc/{pid}/fd/{descriptor}") == path:
                return True
    return False


def _unhooked(mark: str) -> Iterator[tuple[int, str]]:
    """Pid and command of the processes that have PyTorch without the hook."""
    for pid in _descendants(os.getpid()):
        with contextlib.suppress(OSError):
            if not _holds(pid, mark) and b"/libtorch" in Path(f"/proc/{pid}/maps").read_bytes():
                words = Path(f"/proc/{pid}/cmdline").read_text(errors="replace").split("\0")
                yield pid, " ".join(map(os.path.basename, words[:2]))   # the others may be secrets


def refuse_unhooked(folder: str) -> None:
    """For a thread of the parent. Returns once the program has its process group."""
    mark = os.path.realpath(os.path.join(folder, HOOKED))
    before: set[tuple[int, str]] = set()
    pause_s = FIRST_LOOK_S
    while not is_grouped(folder):
        now = set(_unhooked(mark))
        for _, command in now & before:     # twice: a fork closes its files just before exec
            raise channel.Refused(
                f"`{command}` has loaded PyTorch without Viaduct's hook, so it cannot reach the "
                "other sites. Start Python 3.9 or newer without -I, -E and -S, and keep its "
                "environment: write PYTHONPATH=$PYTHONPATH:DIR instead of PYTHONPATH=DIR")
        before, pause_s = now, min(1.02 * pause_s, LAST_LOOK_S)
        time.sleep(FIRST_LOOK_S if now else pause_s)
