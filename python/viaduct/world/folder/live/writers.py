"""Signs of a save that goes on beside the steps: open files, and threads."""
from __future__ import annotations

import contextlib
import fcntl
import functools
import os
import queue
import re
import signal
import stat
import sys
import threading
from collections.abc import Collection
from pathlib import Path
from types import CodeType, FrameType

from .. import disk

LEASES_MAX = 1000       # more of them take longer than a search of all processes
_SAVES = re.compile(r"(^|_)(save|savez|checkpoint|ckpt)($|_)")
_SAVERS = frozenset(("save", "save_file", "save_model", "save_pretrained", "save_checkpoint"))


def _names_in(folder: str) -> list[str]:
    try:
        return os.listdir(folder)
    except OSError:     # the process has ended, or is another user's
        return []


def is_writer(descriptor: str, file_path: str) -> bool:
    """Whether that descriptor in /proc has the file open for writing."""
    try:
        return os.readlink(descriptor) == file_path and bool(
            os.lstat(descriptor).st_mode & stat.S_IWUSR)
    except OSError:
        return False


def _may_be_open(file_path: str) -> bool:
    """The kernel grants a lease only if nobody writes. Most network disks grant none."""
    try:
        if not stat.S_ISREG(os.lstat(file_path).st_mode):
            return False
        with open(file_path, "rb", buffering=0) as file:
            fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)    # SIGIO would end this process
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
            fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_UNLCK)
        return False
    except OSError as error:
        return not isinstance(error, disk.VANISHED)


def open_files(root: Path, paths: Collection[str]) -> dict[str, str]:
    """Finds those of these paths that this node has open for writing, each with a descriptor."""
    found, prefix = {}, f"{root}/"
    if len(paths) > LEASES_MAX or any(_may_be_open(prefix + path) for path in paths):
        for pid in filter(str.isdecimal, _names_in("/proc")):
            for fd in _names_in(f"/proc/{pid}/fd"):
                with contextlib.suppress(OSError):
                    path = os.readlink(descriptor := f"/proc/{pid}/fd/{fd}")[len(prefix):]
                    if path in paths and is_writer(descriptor, prefix + path):
                        found[path] = descriptor
    return found


@functools.lru_cache(maxsize=4096)
def _saves(name: str, called: tuple[str, ...]) -> bool:
    return bool(_SAVES.search(name)) or not _SAVERS.isdisjoint(called)


def saving_thread() -> CodeType | None:
    """A function of another thread that saves, unless that thread waits for its next job."""
    frames = sys._current_frames()
    # The own frame would form a cycle that keeps the program's tensors alive.
    del frames[threading.get_ident()]
    frames.pop(threading.main_thread().ident or 0, None)
    frame: FrameType | None
    for frame in frames.values():
        while frame and (code := frame.f_code) is not queue.Queue.get.__code__:
            if _saves(code.co_name, code.co_names):
                return code
            frame = frame.f_back
    return None
