"""See canary.sh, which starts this. It uses the servers and clients of tests/serve."""
from __future__ import annotations

import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import harness
from serve_rig import Load, Models, Served, ended, train, variant, with_tensors
from serve_triton_setup import install_triton
from test_serve_triton import BODY, INFER, checker, fault

from viaduct.serve.web import Client, Port

ROLLOUT = "rollout", "small", 2, "--share", 10, "--watch", 600
PAUSE_S = 0.2       # between two requests of a client


def row(name: str, load: Any, event: Callable[[], float], version: int) -> None:
    answers, failures = sum(load.answers.values()), len(load.failures)
    seconds = event()
    load.all_get(version)
    print(f"| {name} | {sum(load.answers.values()) - answers} | {len(load.failures) - failures} | "
          f"{seconds:.1f} |", flush=True)


def moves(models: Any, load: Any, by: str, *words: str) -> None:
    for name, version, command in ("promotion", 2, ("promote", "small", 2)), (
            "rollback", 1, ("rollback", "small")):
        def move(command: tuple[Any, ...] = command) -> float:
            start = time.monotonic()
            models(*command, *words)
            return time.monotonic() - start
        row(f"{name}, {by}", load, move, version)


def bad_canary(top: Path, served: Any, kind: str, said: str) -> float:
    """Seconds from its first share of the traffic until it has none."""
    harness.wait_for(lambda: not list(served.work.glob("*/viaduct-v2-*")), 300)
    fault(top, 2, kind)
    rollout = served.models.start(*ROLLOUT)
    served.status_when(lambda status: status["share"])
    start = time.monotonic()
    if kind in ("hangs", "dies"):
        served.signal_server(f"--model-repository={next(served.work.glob('*/viaduct-v2-*'))}",
                             signal.SIGSTOP if kind == "hangs" else signal.SIGKILL)
    told = ended(rollout, 3)
    assert said in told, told
    return time.monotonic() - start


def by_hand(models: Any) -> None:
    """Triton alone, polling the registry's repository. It has no canary."""
    reserved = Port()
    port = reserved.number
    server = subprocess.Popen(
        ["tritonserver", f"--model-repository={models.root}/triton", "--model-control-mode=poll",
         "--repository-poll-secs=1", "--http-address=127.0.0.1", f"--http-port={port}",
         "--allow-grpc=false", "--allow-metrics=false"], stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL)

    class Alone:
        address = f"127.0.0.1:{port}"

        def request(self, *words: Any) -> tuple[int, int, bytes]:
            status, _, data = Served.request(self, *words)
            return status, 2 if b'"model_version":"2"' in data else 1, data
    try:
        url = f"http://{Alone.address}"
        harness.wait_for(lambda: Client(url).answers("/v2/models/small/ready"), 300)
        with Load(Alone(), INFER, BODY, checker(models), PAUSE_S) as load:
            moves(models, load, "Triton alone", "--server", url)
    finally:
        server.terminate()
        server.wait()


def main(top: Path) -> None:
    os.environ["PATH"] = f"{install_triton(top / 'triton')}{os.pathsep}{os.environ['PATH']}"
    models, first = Models(top / "models"), train(top / "first")
    models.register(first)
    models.register(variant(first, top / "second",
                            with_tensors(lambda _, x: x + 1 if x.shape == (10,) else None)))
    models("promote", "small", 1)
    print("| event | answers | failed | seconds |\n" + "| --- " * 4 + "|")
    by_hand(models)
    with Served(models, top / "work") as served, Load(
            served, INFER, BODY, checker(models), PAUSE_S) as load:
        moves(models, load, "`models serve`")
        for kind, said in (("errors", " errors in "), ("slow", "p50 "), ("hangs", "no answer"),
                           ("dies", "is rolled back")):
            def canary(kind: str = kind, said: str = said) -> float:
                return bad_canary(top, served, kind, said)
            row(f"bad canary: {kind}", load, canary, 1)
        print(f"peak memory of the proxy: {served.proxy_peak_mib()} MiB")


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        main(Path(folder))
