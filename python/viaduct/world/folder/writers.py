"""Signs of a save that goes on beside the steps: open files, and threads."""
from __future__ import annotations

import contextlib
import functools
import os
import queue
import re
import stat
import sys
import threading
from collections.abc import Iterable
from pathlib import Path
from types import CodeType, FrameType

_SAVES = re.compile(r"(^|_)(save|savez|checkpoint|ckpt)($|_)")
_SAVERS = frozenset(("save", "save_file", "save_model", "save_pretrained", "save_checkpoint"))


def _names_in(folder: str) -> list[str]:
    try:
        return os.listdir(folder)
    except OSError:     # the process has ended, or is another user's
        return []


def family() -> list[str]:
    """This process and its descendants; all processes if the kernel does not list children."""
    found = [str(os.getpid())]
    if not os.path.exists("/proc/thread-self/children"):
        return everyone()
    for pid in found:
        for thread in _names_in(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError), open(f"/proc/{pid}/task/{thread}/children",
                                                    "rb", buffering=0) as file:
                found.extend(file.readall().decode().split())
    return found


def everyone() -> list[str]:
    return list(filter(str.isdecimal, _names_in("/proc")))


def open_files(root: Path, processes: Iterable[str]) -> set[str]:
    """The paths below root that these have open for writing."""
    found, prefix = set(), f"{root}/"
    for pid in processes:
        for fd in _names_in(f"/proc/{pid}/fd"):
            with contextlib.suppress(OSError):
                path = os.readlink(f"/proc/{pid}/fd/{fd}")
                if path.startswith(prefix) and (
                        os.lstat(f"/proc/{pid}/fd/{fd}").st_mode & stat.S_IWUSR):
                    found.add(path[len(prefix):])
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
