"""The few metrics that only `viaduct models serve` knows. The proxy passes scrapes on."""
from __future__ import annotations

import threading
from collections.abc import Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from .routes import OWN_METRICS
from .web import LOOPBACK

HELP = {"viaduct_served_version": "Version that gets the traffic.",
        "viaduct_served_champion": "Version that the registry names as the champion.",
        "viaduct_served_canary_ratio": "Share of the requests that a canary gets.",
        "viaduct_served_replay_passed": "1 if the last replay was as good as the first one.",
        "viaduct_served_replay_score": "Accuracy or perplexity of the last replay."}


def metrics_text(model: str, values: Mapping[str, float | None]) -> str:
    return "".join(f'# HELP {name} {HELP[name]}\n# TYPE {name} gauge\n{name}{{model="{model}"}} '
                   f"{value}\n" for name, value in values.items() if value is not None)


class Exporter:
    def __init__(self) -> None:
        self.text = ""
        exporter = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                found = self.path == OWN_METRICS
                body = (exporter.text if found else "that version is not loaded\n").encode()
                self.send_response(200 if found else 404)
                self.send_header("Content-Type", "text/plain; version=0.0.4")
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body)

            do_POST = do_GET

            def log_message(self, *_: Any) -> None:
                pass

        self._server = ThreadingHTTPServer((LOOPBACK, 0), Handler)
        self.port = self._server.server_address[1]
        threading.Thread(target=self._server.serve_forever, daemon=True).start()
