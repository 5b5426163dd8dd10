"""Carries a program's reports and requests to its parent.

It imports no torch, and any thread may call it. A request is one line of JSON on a connection of
its own, so threads and forks need no lock. The counts are words of a file that both processes map,
so they cost no system call, and outlast a kill. Without a parent, notices go to stderr and the
counts nowhere.
"""
from __future__ import annotations

import functools
import json
import mmap
import os
import socket
import sys
import threading
from typing import Any, Callable, NoReturn

from ..common.messages.mail import WorldLost
from . import step_times

VARIABLE = "VIADUCT_PARENT"     # a folder with SOCKET and COUNTS that only this user can enter
SOCKET, COUNTS = "socket", "counts"
STEPS, STEPPING_PID, SENT_BYTES, TIMES = range(4)   # the words of COUNTS; a ring begins at the last
COUNTS_BYTES = 8 * TIMES + step_times.RING_BYTES
AFTER_STEP: list[Callable[[], None]] = []       # stepped() calls these

_counting = threading.Lock()
_told: set[str] = set()


class Refused(RuntimeError):
    """Reports that the run cannot go on, or that the parent's handler has raised.

    The text says why.
    """


def map_counts(folder: str) -> memoryview:
    with open(os.path.join(folder, COUNTS), "r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), COUNTS_BYTES)).cast("Q")


@functools.cache
def _counts() -> memoryview:
    folder = os.environ.get(VARIABLE)
    return map_counts(folder) if folder else memoryview(bytearray(COUNTS_BYTES)).cast("Q")


def ask(name: str, /, **arguments: Any) -> Any:
    """Returns handlers[name](**arguments), which the parent calls in a thread of its own."""
    if VARIABLE not in os.environ:
        raise Refused(f"viaduct: `{name}` needs a program that `viaduct run` has started")
    request = json.dumps([name, arguments]).encode() + b"\n"
    try:
        folder = os.open(os.environ[VARIABLE], os.O_PATH)
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(None)     # the program may have set a default
            try:
                connection.connect(f"/proc/self/fd/{folder}/{SOCKET}")     # at most 107 bytes
            finally:
                os.close(folder)
            connection.sendall(request)
            with connection.makefile("rb") as lines:
                answer = json.loads(lines.readline())
    except (OSError, ValueError) as error:
        raise WorldLost(f"viaduct: the parent of this rank is gone ({error})") from None
    if "lost" in answer:
        raise WorldLost(answer["lost"])
    if "error" in answer:
        raise Refused(answer["error"])
    return answer["result"]


def notice(kind: str, text: str) -> None:
    """Sends a notice to the terminal and the report, once per kind.

    kind: 1 to 31 letters, digits and _./-
    """
    if kind in _told:
        return
    _told.add(kind)
    if VARIABLE in os.environ:
        ask("notice", kind=kind, text=text)
    else:
        print(f"viaduct: {text}", file=sys.stderr)


def fail(text: str) -> NoReturn:
    """Ends the run with this text, without a restart, and raises Refused."""
    if VARIABLE in os.environ:
        ask("fail", text=text)
    raise Refused(text)


def stepped() -> None:
    """Counts one more step of the program, and records its times."""
    with _counting:
        step_times.link_clock.note(_counts()[TIMES:], steps() + 1)
        _counts()[STEPPING_PID] = os.getpid()
        _counts()[STEPS] += 1
    for listener in AFTER_STEP:
        listener()


def stepping_pid() -> int:
    """Returns the process that has made the rank's last step, or 0."""
    return _counts()[STEPPING_PID]


def is_stepping() -> bool:
    """Returns whether this process has made the rank's last step."""
    return stepping_pid() == os.getpid()


def steps() -> int:
    """Returns the run's step.

    That is the step of the copy from which this start went on, plus the calls of stepped() since.
    """
    return _counts()[STEPS]


def sent(size_bytes: int) -> None:
    """Records how many bytes this rank has put on the wire in this start."""
    _counts()[SENT_BYTES] = size_bytes
