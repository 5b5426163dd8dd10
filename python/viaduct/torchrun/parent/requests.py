"""The parent's end of channel.py."""
from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import socket
import struct
import tempfile
import threading
from pathlib import Path
from typing import Any, Callable

from ...common.messages.mail import WorldLost
from .. import channel, processes

REQUEST_BYTES_MAX = 1 << 26
_CREDENTIALS = struct.Struct("iII")     # of SO_PEERCRED: process, user, group


class Requests:
    def __init__(self) -> None:
        self.handlers: dict[str, Callable[..., Any]] = {}
        # These get the caller's process number first, which is 0 if this process cannot see it.
        self.about_caller: dict[str, Callable[..., Any]] = {"name": processes.name_of}
        self.folder = tempfile.mkdtemp(prefix="viaduct-rank-")
        try:
            Path(self.folder, channel.COUNTS).write_bytes(bytes(channel.COUNTS_BYTES))
        except OSError:
            self.close()
            raise
        self.counts = channel.map_counts(self.folder)
        self._descriptor = os.open(self.folder, os.O_RDONLY)
        with contextlib.suppress(OSError):  # systemd-tmpfiles leaves a locked folder alone
            fcntl.flock(self._descriptor, fcntl.LOCK_SH)
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(f"/proc/self/fd/{self._descriptor}/{channel.SOCKET}")
        self._listener.listen()
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        while True:
            connection, _ = self._listener.accept()
            threading.Thread(target=self._serve, args=[connection], daemon=True).start()

    def _serve(self, connection: socket.socket) -> None:
        with contextlib.suppress(OSError), connection, connection.makefile("rb") as lines:
            pid, _, _ = _CREDENTIALS.unpack(
                connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))
            answer = self._answer(lines.readline(REQUEST_BYTES_MAX), pid)
            connection.sendall(answer.encode() + b"\n")

    def _answer(self, request: bytes, pid: int) -> str:
        try:
            name, arguments = json.loads(request)
            if name in self.about_caller:
                return json.dumps({"result": self.about_caller[name](pid, **arguments)})
            if name not in self.handlers:
                raise LookupError(f"viaduct: the parent of this rank does not serve `{name}`")
            return json.dumps({"result": self.handlers[name](**arguments)})
        except Exception as error:  # the program raises it
            return json.dumps({"lost" if isinstance(error, WorldLost) else "error": str(error)})

    def close(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
