"""Recognizes the signal of a script's own limit, as in `timeout 2h torchrun train.py || true`.

That signal means to end the training, so no restart follows it.
"""
from __future__ import annotations

import contextlib
import getopt
import math
import os
import time
from collections.abc import Sequence
from pathlib import Path

from ...common.messages.mail import WorldLost
from ...common.process_status import status_of
from .. import channel, processes
from . import words

REQUEST = "time_limit"
EARLY_S = 10    # the limit of another rank may end first
_UNITS_S = {"s": 1, "m": 60, "h": 3600, "d": 86400}
_OPTIONS = "fpvk:s:", ["foreground", "preserve-status", "verbose", "kill-after=", "signal="]


def limit_s(argv: Sequence[str]) -> float:
    """Returns the limit that this command sets, or infinity."""
    with contextlib.suppress(getopt.GetoptError, IndexError, ValueError):
        if os.path.basename(argv[0]) == "timeout":
            text = getopt.getopt(list(argv[1:]), *_OPTIONS)[1][0]
            return float(text.rstrip("smhd")) * _UNITS_S.get(text[-1], 1) or math.inf
    return math.inf


def end_s(pid: int) -> int | None:
    """Returns when the first limit of the program's commands above that process ends.

    The parent calls this, because a container hides the commands outside it.
    """
    first_s = math.inf
    for above in processes.starters_of(pid):
        with contextlib.suppress(OSError):
            argv = Path(f"/proc/{above}/cmdline").read_text(errors="replace").split("\0")
            if status := status_of(above):
                began_s = status.began_ticks / os.sysconf("SC_CLK_TCK")
                first_s = min(first_s, began_s + limit_s(argv))
    return int(first_s) if 0 <= first_s < 2**63 else None


def note() -> None:
    """Notes the end of this process's limit, if it has one."""
    with contextlib.suppress(channel.Refused, WorldLost):
        if (at_s := channel.ask(REQUEST)) is not None:
            own = words.own()
            own[words.LIMIT_END_S], own[words.LIMITED_PID] = at_s, channel.own_name()


def is_over(own: memoryview, name: int) -> bool:
    """Returns whether that process has reached its limit, while Viaduct asks for no end."""
    return own[words.LIMITED_PID] == name and not own[words.IS_ENDING] and (
        time.clock_gettime(time.CLOCK_BOOTTIME) > own[words.LIMIT_END_S] - EARLY_S)
