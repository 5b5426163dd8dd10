"""HTTP requests to servers. They ignore http_proxy, which would not reach a loopback address."""
from __future__ import annotations

import http.client
import json
import socket
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from .errors import ServeError

LOOPBACK = "127.0.0.1"
ANSWER_BYTES = 1 << 30

# Unlike urlopen(), it follows no redirect: a login page must not pass for a server that is ready.
_OPENER = urllib.request.OpenerDirector()
for _kind in urllib.request.HTTPHandler, urllib.request.HTTPSHandler, urllib.request.UnknownHandler:
    _OPENER.add_handler(_kind())


class Port:
    """A port for a server. Until `release`, the system gives it to no other program."""

    def __init__(self) -> None:
        self._holder = socket.socket()
        self._holder.bind((LOOPBACK, 0))
        # Servers set one of these. It lets them listen beside a socket that does not.
        for option in (socket.SO_REUSEADDR, socket.SO_REUSEPORT):
            self._holder.setsockopt(socket.SOL_SOCKET, option, 1)
        self.number: int = self._holder.getsockname()[1]

    def release(self) -> None:
        self._holder.close()


@dataclass(frozen=True)
class Client:
    url: str
    timeout_s: float = 60
    headers: Mapping[str, str] = field(default_factory=dict)

    def request(self, path: str, body: bytes | None = None,
                headers: Mapping[str, str] | None = None) -> tuple[bytes, http.client.HTTPMessage]:
        """Any status but 200 is an error."""
        sent = {"Content-Type": "application/octet-stream", **self.headers, **(headers or {})}
        try:
            asked = urllib.request.Request(self.url.rstrip("/") + path, body, sent)
            with _OPENER.open(asked, timeout=self.timeout_s) as answer:
                data = answer.read(ANSWER_BYTES)
        except (OSError, ValueError, http.client.HTTPException) as why:
            raise ServeError(f"no answer to {path} ({why})") from None
        if answer.status != 200:
            text = " ".join(data[:200].decode(errors="replace").split())
            raise ServeError(f"{path} returned status {answer.status}: {text}")
        return data, answer.headers

    def json(self, path: str, body: Any = None) -> Any:
        data, _ = self.request(path, None if body is None else json.dumps(body).encode(),
                               {"Content-Type": "application/json"})
        return json.loads(data)

    def answers(self, path: str) -> bool:
        try:
            self.request(path)
        except ServeError:
            return False
        return True
