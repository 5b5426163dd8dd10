"""Lets a rank under plain torchrun end cleanly. Reference runs have this folder in PYTHONPATH.

A thread of Gloo frees a call's tensors after the call has returned, and needs the GIL for that. If
the interpreter has begun to end by then, the rank aborts: "terminate called without an active
exception". A busy machine makes that likely.
"""
import atexit
import contextlib
import sys
import time
from pathlib import Path

LOOKS_MAX, PAUSE_S = 1000, 0.01


def is_gloo_busy():
    for path in Path("/proc/self/task").glob("*/stat"):
        with contextlib.suppress(OSError):
            name, _, fields = path.read_text().rpartition(") ")
            if "gloo" in name and fields[0] != "S":
                return True
    return False


@atexit.register
def await_gloo():
    """A thread that waits for the GIL sleeps too, so one look is not enough."""
    idle = 0
    for _ in range(LOOKS_MAX if "torch" in sys.modules else 0):
        time.sleep(PAUSE_S)
        idle = 0 if is_gloo_busy() else idle + 1
        if idle == 2:
            return
