"""Finds out why a process looks a name up. The kernel tells that to NFS, but not to FUSE."""
import contextlib
import os
import platform
from pathlib import Path

# mkdirat, mknodat, symlinkat, linkat, and their older forms: the argument that has the new path.
MAKES = {"x86_64": {258: 1, 259: 1, 266: 2, 265: 3, 83: 0, 133: 0, 88: 1, 86: 1},
         "aarch64": {34: 1, 33: 1, 36: 2, 37: 3}}[platform.machine()]
OPENAT = {"x86_64": 257, "aarch64": 56}[platform.machine()]
PATH_MAX = 4096


def makes_anew(pid, name):
    """Whether that thread is in a system call that creates this name, and fails if it exists."""
    with contextlib.suppress(OSError):
        while (call := Path(f"/proc/{pid}/syscall").read_text()).startswith("running"):
            os.sched_yield()
        number, *arguments = (int(word, 0) for word in call.split())
        is_exclusive_open = number == OPENAT and arguments[2] & os.O_EXCL
        if is_exclusive_open or number in MAKES:
            with open(f"/proc/{pid}/mem", "rb", buffering=0) as memory:
                path = os.pread(memory.fileno(), PATH_MAX, arguments[MAKES.get(number, 1)])
            return os.path.basename(path.split(b"\0")[0].rstrip(b"/")) == name
    return False
