"""Recognizes the signal of a script's own limit, as in `timeout 2h torchrun train.py || true`.

That signal means to end the training, so it is neither a request for a save nor a death.
"""
from __future__ import annotations

import contextlib
import getopt
import math
import os
import time
from collections.abc import Sequence
from pathlib import Path

from .. import channel
from . import words

EARLY_S = 10    # the limit of another rank may end first
_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_OPTIONS = "fpvk:s:", ["foreground", "preserve-status", "verbose", "kill-after=", "signal="]
_PARENT, _STARTED = 1, 19       # fields of /proc/PID/stat, behind the name


def limit_s(argv: Sequence[str]) -> float:
    """Returns the limit that this command sets, or infinity."""
    with contextlib.suppress(getopt.GetoptError, IndexError, ValueError):
        if os.path.basename(argv[0]) == "timeout":
            text = getopt.getopt(list(argv[1:]), *_OPTIONS)[1][0]
            return float(text.rstrip("smhd")) * _UNITS_S.get(text[-1], 1) or math.inf
    return math.inf


def note() -> None:
    """Notes when the first limit of the program's commands above this process ends."""
    above, end_s = Path(f"/proc/{os.getppid()}"), math.inf
    with contextlib.suppress(OSError):
        while f"{channel.VARIABLE}=".encode() in (above / "environ").read_bytes():
            fields = (above / "stat").read_text(errors="replace").rpartition(")")[2].split()
            argv = (above / "cmdline").read_text(errors="replace").split("\0")
            end_s = min(end_s, int(fields[_STARTED]) / os.sysconf("SC_CLK_TCK") + limit_s(argv))
            above = Path("/proc", fields[_PARENT])
    if 0 <= end_s < 2**63:
        words.own()[words.LIMIT_END_S], words.own()[words.LIMITED_PID] = int(end_s), os.getpid()


def is_over(own: memoryview, pid: int) -> bool:
    """Returns whether that process has reached its limit, while Viaduct asks for no end."""
    return own[words.LIMITED_PID] == pid and not own[words.IS_ENDING] and (
        time.clock_gettime(time.CLOCK_BOOTTIME) > own[words.LIMIT_END_S] - EARLY_S)
