"""HTTP requests to servers. They ignore http_proxy, which would not reach a loopback address."""
from __future__ import annotations

import http.client
import json
import socket
import urllib.parse
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from .errors import ServeError

LOOPBACK = "127.0.0.1"
ANSWER_BYTES = 1 << 30


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind((LOOPBACK, 0))
        return probe.getsockname()[1]


@dataclass(frozen=True)
class Client:
    url: str
    timeout_s: float = 60
    headers: Mapping[str, str] = field(default_factory=dict)

    def request(self, path: str, body: bytes | None = None,
                headers: Mapping[str, str] | None = None) -> tuple[bytes, http.client.HTTPMessage]:
        """Any status but 200 is an error."""
        try:
            parts = urllib.parse.urlsplit(self.url)
            kind = (http.client.HTTPSConnection if parts.scheme == "https"
                    else http.client.HTTPConnection)
            connection = kind(parts.netloc, timeout=self.timeout_s)
            try:
                connection.request("GET" if body is None else "POST", parts.path.rstrip("/") + path,
                                   body, {**self.headers, **(headers or {})})
                answer = connection.getresponse()
                data = answer.read(ANSWER_BYTES)
            finally:
                connection.close()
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
