"""What `viaduct models promote` asks real servers."""
from __future__ import annotations

import os
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

from . import judge, live, servers
from .backend import Backend
from .errors import ServeError
from .judge import Verdict
from .processes import find
from .replay import replay
from .supervisor import say
from .versions import Registry, Version
from .web import Client

POLL_S = 0.1
LOAD_S = 600
TELL_S = 3


def measure_version(version: Version, timeout_s: float) -> dict[str, Any]:
    # A cache would answer the second replay from the first.
    backend = Backend(version, replace(version.settings, cache_mib=0))
    try:
        backend.load(timeout_s)
        warm = replay(backend.client, backend.version, backend.version.evaluation)
        assert backend.process
        return {"server": backend.name, "stand_in": backend.stand_in, "metric": warm.metric or None,
                "score": warm.score, "samples": len(warm.latencies_ms),
                "p50_ms": judge.quantile(warm.latencies_ms, 0.5),
                "p99_ms": judge.quantile(warm.latencies_ms, 0.99),
                "memory_bytes": backend.process.peak_memory_bytes()}
    finally:
        backend.close(patience_s=0)


def measure(folder: str | os.PathLike[str], evaluation: str | os.PathLike[str],
            signature: str | None = None) -> dict[str, Any]:
    """Quality, latency and memory of an exported folder in its real server.

    signature: for ONNX in Triton, that of the model card.
    """
    path = Path(folder).resolve()
    kind = next((name for name in ("gguf", "onnx") if (path / f"model.{name}").exists()),
                "huggingface")
    if kind == "onnx" and not signature and find(servers.TRITON.program):
        raise ServeError("Triton needs the signature from the model card")
    return measure_version(Version("model", 1, kind, path, signature or "", Path(evaluation)),
                           LOAD_S)


def limits(version: Version, timeout_s: float) -> Verdict:
    return judge.limits(measure_version(version, timeout_s), version.settings.limits)


def loaded(registry: Registry, number: int, url: str | None, timeout_s: float) -> Verdict:
    """Waits until each running `viaduct models serve`, and the Triton at `url`, has the version."""
    snapshot, deadline = registry.read(), time.monotonic() + timeout_s
    version = snapshot.version(number)
    if url and servers.BY_FORMAT.get(version.format) is not servers.TRITON:
        raise ServeError(f"--server asks Triton, which does not load the format {version.format}")
    tell_at = time.monotonic() + TELL_S
    while True:
        done: list[str] = []
        waiting: list[str] = []
        for status in live.statuses(registry.live).values():
            why = status.failures.get(str(number)) if status.move == snapshot.move else None
            if why:
                return Verdict("failed", f"{status.url} cannot load version {number}: {why}")
            if status.move > snapshot.move or snapshot.champion != number:
                return Verdict("unmeasured", "another command has moved the champion")
            has_it = status.move == snapshot.move and status.champion == number
            (done if has_it else waiting).append(status.url)
        if url:
            (done if Client(url, 10).answers(servers.ready_path(version)) else waiting).append(url)
        if not waiting:
            return Verdict("passed" if done else "unmeasured",
                           f"version {number} is loaded at {', '.join(done)}")
        if time.monotonic() > deadline:
            return Verdict("failed",
                           f"{waiting[0]} has not loaded version {number} after {timeout_s:g} s")
        if time.monotonic() > tell_at:
            tell_at = deadline
            say(f"{waiting[0]} is loading version {number}; until then, its present one answers")
        time.sleep(POLL_S)
