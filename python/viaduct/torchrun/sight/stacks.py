"""Gets the Python stack of a rank into its log. No torch.

probe.py reads it in a thread. A program that has no such thread yet, or that hangs with the GIL,
gets a signal instead. Stacks have no source lines and no values, which might hold secrets.
"""
from __future__ import annotations

import contextlib
import faulthandler
import os
import signal
import time
import traceback
from pathlib import Path
from types import FrameType

from .. import channel, processes

PREFIX = "viaduct: stack: "     # run/live/echo.c keeps such lines off the terminal
SIGNAL = signal.SIGWINCH        # it ends no process, and any program in a terminal may get it
PID, DUMP = "stack-pid", "stack"    # files in the folder of channel.VARIABLE
DUMP_S = 0.5
FRAMES_MAX = 100


def of_frame(frame: FrameType) -> list[str]:
    """Returns the lines that faulthandler would write."""
    return [f'  File "{each.f_code.co_filename}", line {line} in {each.f_code.co_name}'
            for each, line in traceback.walk_stack(frame)][:FRAMES_MAX]


def offer(folder: str) -> None:
    """Makes this process the one that answers by_signal(), unless it handles that signal."""
    if callable(signal.getsignal(SIGNAL)):
        return
    with contextlib.suppress(OSError, RuntimeError):
        dump = os.open(Path(folder, DUMP), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        # Other threads may run meanwhile, so their frames are not safe to read. With `chain`,
        # an interrupted system call would fail instead of continuing.
        faulthandler.register(SIGNAL, dump, all_threads=False)
        Path(folder, PID).write_text(str(channel.own_name()))


def by_signal(folder: str) -> list[str]:
    with contextlib.suppress(OSError, ValueError):
        os.truncate(Path(folder, DUMP), 0)
        processes.send(int(Path(folder, PID).read_text()), SIGNAL)
        time.sleep(DUMP_S)
        if lines := Path(folder, DUMP).read_text(errors="replace").splitlines()[1:]:
            return lines
    return ["  none: the program has not imported PyTorch, has ended, or does not answer"]


def write(who: str, step: int, lines: list[str]) -> None:
    head = f"other ranks wait for {who} after step {step}. It is here, most recent call first:"
    text = "".join(f"{PREFIX}{line}\n" for line in (head, *lines))
    with contextlib.suppress(OSError):
        os.write(1, text.encode(errors="replace"))
