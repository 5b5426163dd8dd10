"""The parent's end of channel.py."""
from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import socket
import tempfile
import threading
from pathlib import Path
from typing import Any, Callable

from ...common.messages.mail import WorldLost
from .. import channel

REQUEST_BYTES_MAX = 1 << 26


class Requests:
    def __init__(self) -> None:
        self.handlers: dict[str, Callable[..., Any]] = {}
        self.folder = tempfile.mkdtemp(prefix="viaduct-rank-")
        Path(self.folder, channel.COUNTS).write_bytes(bytes(channel.COUNTS_BYTES))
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
            connection.sendall(self._answer(lines.readline(REQUEST_BYTES_MAX)).encode() + b"\n")

    def _answer(self, request: bytes) -> str:
        try:
            name, arguments = json.loads(request)
            if name not in self.handlers:
                raise LookupError(f"viaduct: the parent of this rank does not serve `{name}`")
            return json.dumps({"result": self.handlers[name](**arguments)})
        except Exception as error:  # the program raises it
            return json.dumps({"lost" if isinstance(error, WorldLost) else "error": str(error)})

    def close(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
