"""The process that clients connect to: Traefik if the PATH has it, or else the built-in proxy.

nginx is not used, because a reload closes the idle connections of clients, and its free edition has
no metrics per server. The built-in proxy and servers imitate the programs, so one supervisor, one
replay and one judge serve both.
"""
from __future__ import annotations

import json
import re
import socket
import subprocess
import time
from pathlib import Path

from . import routes, servers
from .errors import CONFLICT, USAGE, ServeError
from .processes import Process, builtin_command, find
from .web import LOOPBACK, Client

OLDEST = (3, 7)         # repeats a request at another service after an error status
APPLY_S = 120
EVERYWHERE = ("", "0.0.0.0", "[::]")


def _find_traefik() -> str | None:
    path = find("traefik")
    if not path:
        return None
    told = subprocess.run([path, "version"], capture_output=True, text=True, check=False).stdout
    found = re.search(r"Version:\s*v?(\d+)\.(\d+)", told)
    return None if found and (int(found[1]), int(found[2])) < OLDEST else path


def _claim(listen: str) -> tuple[str, socket.socket]:
    """Finds a taken port before a model is loaded. Port 0 becomes a free one.

    While the returned socket is open, no outgoing connection gets that port. The proxy can still
    listen on it.
    """
    host, colon, port = listen.rpartition(":")
    if not colon or not re.fullmatch(r"[0-9]{1,5}", port) or int(port) > 65535:
        raise ServeError(f"--listen takes HOST:PORT, not '{listen}'", USAGE)
    family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
    try:
        with socket.create_server((host.strip("[]"), int(port)), family=family) as probe:
            address = probe.getsockname()
        holder = socket.socket(family)
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(address)
        return host, holder
    except OSError as why:
        raise ServeError(f"cannot listen on {listen}: {why.strerror}; choose another address with "
                         "--listen", CONFLICT) from None


class Proxy:
    """It listens from the first `apply` on. For a moment Traefik has no routes, and answers 404."""

    def __init__(self, model: str, listen: str, work: Path) -> None:
        self._traefik, self._model, self._work = _find_traefik(), model, work
        self.name = "Traefik" if self._traefik else "the built-in proxy"
        self.packages = () if self._traefik else servers.WEB_PACKAGES
        host, self._holder = _claim(listen)
        port = self._holder.getsockname()[1]
        self._listen = f"{host}:{port}"
        self.url = f"http://{socket.gethostname() if host in EVERYWHERE else host}:{port}"
        near = "[::1]" if host == "[::]" and not self._traefik else LOOPBACK
        self._client = Client(f"http://{near if host in EVERYWHERE else host}:{port}", 10)
        self._generation = 0
        self.routes: routes.Routes | None = None
        self.process: Process | None = None

    def _start(self, routes_file: Path) -> Process:
        if not self._traefik:
            host, port = self._holder.getsockname()[:2]     # a name may have several addresses
            return Process([*builtin_command(), "proxy", f"--model={self._model}", f"--host={host}",
                            f"--port={port}", f"--routes={routes_file}"],
                           self._work / "proxy.log", {})
        # Traefik reads JSON only under the name of a YAML file.
        file = self._work / "traefik.yml"
        file.write_text(json.dumps(routes.static(self._listen, str(routes_file.parent))))
        return Process([self._traefik, f"--configFile={file}"], self._work / "traefik.log", {})

    def apply(self, wanted: routes.Routes, own_port: int) -> None:
        """Returns when new requests take these routes. Restarts a proxy that has ended."""
        if wanted == self.routes and self.process and self.process.runs():
            return
        self._generation += 1
        folder, new = self._work / "routes", self._work / "routes.new"
        folder.mkdir(exist_ok=True)
        new.write_text(json.dumps(
            routes.dynamic(self._model, wanted, own_port, self._generation) if self._traefik
            else {"routes": wanted, "own_port": own_port, "generation": self._generation}))
        new.replace(folder / "routes.yml")
        if not self.process or not self.process.runs():
            self.close()
            self.process = self._start(folder / "routes.yml")
        deadline = time.monotonic() + APPLY_S
        while not self._client.answers(routes.mark_path(self._generation)):
            if not self.process.runs() or time.monotonic() > deadline:
                raise ServeError(f"{self.name} did not take its routes: "
                                 f"{self.process.last_words()}")
            time.sleep(0.05)
        self.routes = wanted

    def close(self) -> None:
        """The proxy finishes open requests for 10 s."""
        if self.process:
            self.process.stop(patience_s=15)
