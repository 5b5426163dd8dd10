"""What the parent of an unchanged program and its spare process say to each other."""
from __future__ import annotations

import contextlib
import json
import os
import socket
import struct
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple

ROOM = "VIADUCT_SPARE_ROOM"     # a fork writes its variables over this one; see run/agent/spare.c
# Not `-m`, which would import modules from the working directory.
ENTRY = ("import sys; sys.path[:] = filter(None, sys.path); "
         "from viaduct.torchrun.entry.spare import main; main()")
LINE_BYTES_MAX = 1 << 24
DESCRIPTORS_MAX = 200
_CREDENTIALS = struct.Struct("iII")     # of SO_PEERCRED: process, user, group


class Order(NamedTuple):
    """Asks for a fork."""

    argv: list[str]
    environment: dict[str, str]
    descriptors: list[int]      # the numbers that the fork gives to those that come with the order
    surroundings: list[str]


def surroundings() -> list[str]:
    """Describes what a child inherits from this process, and a fork from the spare instead."""
    here = os.stat(".")
    return [f"{here.st_dev} {here.st_ino}", str(sorted(os.sched_getaffinity(0))),
            *(os.readlink(link) for link in sorted(Path("/proc/self/ns").iterdir())),
            Path("/proc/self/cgroup").read_text()]


def inheritable() -> set[int]:
    found = set()
    for fd in map(int, os.listdir("/proc/self/fd")):
        with contextlib.suppress(OSError):  # the listing's own
            if os.get_inheritable(fd):
                found.add(fd)
    return found


def to_stdin(plan: object) -> IO[str]:
    """Returns a file in memory, because the plan has the program's variables with their secrets."""
    file = os.fdopen(os.memfd_create("viaduct-spare"), "w+")
    json.dump(plan, file)
    file.seek(0)
    return file


class Line:
    """A connection between two processes of one user. Each message is a line of JSON."""

    def __init__(self, connection: socket.socket) -> None:
        self.socket = connection
        self.descriptors: list[int] = []    # those that have come with the messages
        self._unread = b""
        _, user, _ = _CREDENTIALS.unpack(
            connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
        if user != os.geteuid():    # any user can take or dial an abstract address
            connection.close()
            raise PermissionError("the other end belongs to another user")

    def send(self, message: object, descriptors: Sequence[int] = ()) -> None:
        if descriptors:
            socket.send_fds(self.socket, [b" "], descriptors)
        self.socket.sendall(json.dumps(message).encode() + b"\n", socket.MSG_NOSIGNAL)

    def receive(self) -> Any:
        """Raises ValueError if the other end has closed."""
        while b"\n" not in self._unread and len(self._unread) < LINE_BYTES_MAX:
            data, descriptors, _, _ = socket.recv_fds(self.socket, 1 << 16, DESCRIPTORS_MAX)
            self.descriptors += descriptors
            self._unread += data or b"\n"
        message, _, self._unread = self._unread.partition(b"\n")
        return json.loads(message)

    def close(self) -> None:
        while self.descriptors:
            os.close(self.descriptors.pop())
        self.socket.close()
