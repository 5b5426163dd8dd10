"""Carries a program's reports and requests to its parent.

It imports no torch, and any thread may call it. A request is one line of JSON on a connection of
its own, so threads and forks need no lock. The counts are words of a file that both processes map,
so they cost no system call, and outlast a kill. Without a parent, notices go to stderr and the
counts nowhere. Whatever says which process has done something holds a name of processes.py.
"""
from __future__ import annotations

import contextlib
import functools
import json
import mmap
import os
import socket
import sys
import tempfile
from collections.abc import Iterator
from typing import Any, Callable, NoReturn

from ..common import locks
from ..common.messages.mail import WorldLost
from . import processes, step_times

VARIABLE = "VIADUCT_PARENT"     # a folder with SOCKET and COUNTS that only this user can enter
HAD_NAN = "VIADUCT_HAD_NAN"     # is set if the weights in the save of this start have NaN
SOCKET, COUNTS = "socket", "counts"
# The words of COUNTS. A ring begins at the last.
STEPS, STEPPING_PID, SENT_BYTES, IS_OVER, TIMES = range(5)
COUNTS_BYTES = 8 * TIMES + step_times.RING_BYTES
AFTER_STEP: list[Callable[[], None]] = []       # stepped() calls these

_counting = locks.lock()
_told: set[str] = set()
_names: dict[int, int] = {}     # by os.getpid()
os.register_at_fork(after_in_child=_names.clear)


class Refused(RuntimeError):
    """Reports that the run cannot go on, or that the parent's handler has raised.

    The text says why.
    """


@contextlib.contextmanager
def naming_tmpdir() -> Iterator[None]:
    """Adds the path to an error in a parent's writes to its folder. A full disk names none."""
    try:
        yield
    except OSError as why:
        raise Refused(f"cannot write into {tempfile.gettempdir()} on {socket.gethostname()}: "
                      f"{why.strerror}. Make room there, or set TMPDIR to another folder on a "
                      "local disk") from None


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


def own_name() -> int:
    """Returns this process's name. The kernel tells the parent who asks, across any container."""
    if (pid := os.getpid()) not in _names:
        with contextlib.suppress(Refused, WorldLost):
            _names[pid] = ask("name")
        _names[pid] = _names.get(pid) or processes.name_of(pid)
    return _names[pid]


def is_own(name: int) -> bool:
    """Returns whether that is this process's name. A fork that has not asked for one has none."""
    return name == _names.get(os.getpid())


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
        _counts()[STEPPING_PID] = own_name()
        _counts()[STEPS] += 1
    for listener in AFTER_STEP:
        listener()


def stepping_pid() -> int:
    """Returns the name of the process that has made the rank's last step, or 0."""
    return _counts()[STEPPING_PID]


def is_stepping() -> bool:
    """Returns whether this process has made the rank's last step."""
    return is_own(stepping_pid())


def steps() -> int:
    """Returns the run's step.

    That is the step of the copy from which this start went on, plus the calls of stepped() since.
    """
    return _counts()[STEPS]


def is_over() -> bool:
    """Returns whether the parent has given up this start, so that no other site will answer."""
    return bool(_counts()[IS_OVER])


def sent(size_bytes: int) -> None:
    """Records how many bytes this rank has put on the wire in this start."""
    _counts()[SENT_BYTES] = size_bytes
