"""One version in one model server, on ports of the loopback address."""
from __future__ import annotations

import os
import shutil
import tempfile
import threading
import time
from pathlib import Path

from . import choice, servers
from .errors import ServeError
from .labels import labels_of
from .plain import Plain
from .processes import Process, builtin_command, connections_to, find
from .replay import PROBE_PART, Replay, replay
from .settings import Settings
from .versions import Version, verify
from .web import LOOPBACK, Client, Port

POLL_S = 0.1
DRAIN_S = 600       # for the longest answer of a language model
HUNG_S = 10


class Backend:
    """`load` blocks, and `close` from another thread ends it."""

    def __init__(self, version: Version, settings: Settings, work: Path | None = None) -> None:
        self.version, self.settings = version, settings
        self.server = choice.require(version, settings)
        self._ports = [Port() for _ in range(2 if self.server is servers.TRITON else 1)]
        self.port, self.metrics_port = self._ports[0].number, self._ports[-1].number
        self.client = Client(f"http://{LOOPBACK}:{self.port}")
        self.baseline = Replay()
        self.stand_in = self.owes_replay = False
        self.process: Process | None = None
        self._folder = Path(tempfile.mkdtemp(prefix=f"viaduct-v{version.number}-", dir=work))
        self._lock, self._closed = threading.Lock(), False
        self._plain = Plain(version) if version.opener else None

    @property
    def name(self) -> str:
        return self.server.name + (" with a stand-in for its ONNX backend" if self.stand_in else "")

    def _repository(self) -> Path:
        """Triton wants MODEL/config.pbtxt beside MODEL/NUMBER/."""
        model = self._folder / "models" / self.version.model
        model.mkdir(parents=True)
        (model / str(self.version.number)).symlink_to(self.version.folder.resolve())
        labels = labels_of(self.version, self.settings)
        if labels:
            (model / "labels.txt").write_text(labels, encoding="utf-8")
        (model / "config.pbtxt").write_text(
            servers.triton_config(self.version, self.settings, bool(labels)), encoding="utf-8")
        return model.parent

    def _command(self) -> list[str]:
        folder = self._repository() if self.server is servers.TRITON else self.version.folder
        at = servers.Place(str(folder), LOOPBACK, self.port, self.metrics_port)
        if not self.server.packages:
            return [find(self.server.program) or self.server.program,
                    *servers.arguments(self.version, self.settings, at)]
        labels = self._folder / "labels.txt"
        labels.write_text(labels_of(self.version, self.settings) or "", encoding="utf-8")
        return [*builtin_command(), *servers.builtin_arguments(self.version, self.settings, at),
                f"--labels={labels}"]

    def _start(self) -> Process:
        with self._lock:
            if self._closed:
                raise ServeError("the server was stopped")
            defaults = {k: v for k, v in servers.ON_LOOPBACK.items() if k not in os.environ}
            self.process = Process(self._command(), self._folder / "server.log",
                                   {**defaults, **servers.ENVIRONMENT})
            return self.process

    def load(self, timeout_s: float, hurries: bool = False) -> None:
        """Returns when the server has answered the evaluation, which also warms it up.

        hurries: it answers only a few samples, which give no baseline.
        """
        if self._plain:
            self.version = self._plain.version()
            if self.server is servers.VLLM:     # only now does the kind of the model show
                self.server = choice.require(self.version, self.settings)
        elif self.version.sha256:
            verify(self.version)
        process, deadline = self._start(), time.monotonic() + timeout_s
        while not self._is_ready():
            if not process.runs():
                raise ServeError(f"{self.server.program} ended: {process.last_words()}")
            if time.monotonic() > deadline:
                raise ServeError(f"{self.server.program} was not ready after {timeout_s:g} s; for "
                                 "a large model, raise --timeout")
            time.sleep(POLL_S)
        self.stand_in = self.server is servers.TRITON and not any(
            "libtriton_onnxruntime" in text for text in process.read_all("maps"))
        # A large model on CPUs can need minutes for one sample.
        patient = Client(self.client.url, max(self.client.timeout_s, timeout_s))
        found = replay(patient, self.version, self.version.evaluation, PROBE_PART if hurries else 1)
        self.baseline = Replay(latencies_ms=found.latencies_ms) if hurries else found
        self.owes_replay = hurries
        slowest_s = max(self.baseline.latencies_ms, default=0) / 1e3
        self.client = Client(self.client.url, max(self.client.timeout_s, 3 * slowest_s))

    def _is_ready(self) -> bool:
        return Client(self.client.url, HUNG_S).answers(servers.ready_path(self.version))

    def runs(self) -> bool:
        return self.process is not None and self.process.runs()

    def drain(self) -> None:
        """Waits for the requests that the proxy has sent. It opens one connection for each."""
        deadline = time.monotonic() + DRAIN_S
        while self.runs() and time.monotonic() < deadline:
            time.sleep(0.5)         # first, because a routed request may not have connected yet
            if not connections_to(self.port):
                return
            if not self._is_ready():    # the proxy repeats a canary's requests once it is gone
                self.close(patience_s=0)

    def close(self, patience_s: float = HUNG_S) -> None:
        with self._lock:
            self._closed = True
            if self.process:
                self.process.stop(patience_s)
            if self._plain:
                self._plain.close()
            shutil.rmtree(self._folder, ignore_errors=True)
            for port in self._ports:
                port.release()
