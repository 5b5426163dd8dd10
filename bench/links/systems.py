"""One run of bench/slow_links.py: two sites, each in a network namespace and on one core."""
from __future__ import annotations

import json
import math
import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
sys.path.append(str(ROOT / "bench/rivals"))
import compare  # noqa: E402

PORT = 7000
START_S, STEP_S = 300, 1        # a run that takes longer hangs
MOST_APART = 0.7                # sites that train alone are about 1 apart
# As a rank of Viaduct sets them for itself, so that a step costs all systems the same.
KEEP_MEMORY = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(256 << 20)}
Json = dict[str, Any]


class Wire(NamedTuple):
    mbits: float
    delay_ms: float     # one way
    packet_loss: float


class Pinned:
    """Two sites of compare.py. wire None: joined by a pair of devices, as fast as they are."""

    def __init__(self, wire: Wire | None) -> None:
        self._cores = sorted(os.sched_getaffinity(0))[:2]
        if len(self._cores) < 2:
            raise RuntimeError("the benchmark needs two cores")
        self.hosts = compare.FarSites(wire.mbits, wire.delay_ms) if wire else compare.Sites()
        if wire:
            self.hosts.wan.loss = wire.packet_loss
        self.address, self.device = self.hosts.address, self.hosts.device

    def inside(self, site: int) -> list[str]:
        return [*self.hosts.inside(site), "taskset", "-c", str(self._cores[site])]


class Viaduct(compare.System):
    """`viaduct run` at the first site, `viaduct join` at the second."""

    def start(self) -> None:
        address, spec = f"{self.sites.address[0]}:{PORT}", self.log / "job.yaml"
        spec.write_text(json.dumps({
            "viaduct": "v1", "name": "gpt", "parallel": "script", "export": None,
            "worker": {"program": str(self.script)},
            # The others keep no copies either. The end of a round is sealed all the same.
            "checkpoint": {"every": 1_000_000, "ram_every": 100},
            "sync": {"between": {**self.setting, "wait": "forever"}},
            "coordinator": {"listen": address, "address": address},
            "sites": [{"name": name, "via": via, "ranks": 1, "threads": 1}
                      for name, via in (("a", "local"), ("b", "join"))]}))
        path = f"{ROOT / 'build/venv-oracle/bin'}:{os.environ['PATH']}"
        run = self.spawn(0, ROOT / "viaduct", "run", spec, "--dir", self.log / "run", PATH=path)
        token = self.log / "run/state/tokens/b.token"
        while not token.exists() and run.poll() is None:
            time.sleep(0.05)
        self.spawn(1, ROOT / "viaduct", "join", address, "--site", "b", "--token", token,
                   "--dir", self.log / "join", PATH=path)


SYSTEMS = {"viaduct": Viaduct, "torchft": compare.Torchft, "hivemind": compare.Hivemind}


def _system(name: str, job: Json, setting: Json, sites: Pinned, folder: Path) -> Any:
    system = SYSTEMS[name](sites, folder, job["steps"])
    system.script, system.setting, usual = HERE / f"site_{name}.py", setting, system.environment
    system.environment = lambda site, **more: {
        **usual(site, **more), "PYTHONPATH": str(HERE), "LINKS_JOB": json.dumps(job),
        "LINKS_SETTING": json.dumps(setting), **({} if name == "viaduct" else KEEP_MEMORY)}
    return system


def _wait(system: Any, limit_s: float) -> list[Json]:
    """For the results of both sites."""
    paths, until = [system.log / f"result-{site}" for site in (0, 1)], time.monotonic() + limit_s
    while not all(path.exists() for path in paths):
        if any(process.poll() for *_, process in system.services) or time.monotonic() > until:
            raise RuntimeError(f"a run has failed or hangs; its logs are in {system.log}")
        time.sleep(0.5)
    return [json.loads(path.read_text()) for path in paths]


def _synchronous(job: Json) -> Json:
    done = subprocess.run([ROOT / "build/venv-oracle/bin/python", HERE / "synchronous.py",
                           json.dumps(job)], env={**os.environ, **KEEP_MEMORY}, check=True,
                          stdout=subprocess.PIPE)
    return dict(json.loads(done.stdout))


def train(name: str, job: Json, setting: Json, wire: Wire | None, folder: Path) -> Json:
    """The logs stay in `folder` until the next run."""
    if name == "synchronous":
        return _synchronous(job)
    if name != "viaduct":
        subprocess.run(["bash", str(ROOT / "bench/rivals.sh"), "--install"], check=True)
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    sites = Pinned(wire)
    with sites.hosts:
        system = _system(name, job, setting, sites, folder)
        try:
            system.start()
            first, second = _wait(system, START_S + STEP_S * job["steps"])
            crossed = sites.hosts.crossed()
            if name == "viaduct":       # it frees its shared memory when it ends by itself
                for *_, process in system.services:
                    process.wait(START_S)
        finally:
            system.stop()
    apart = math.dist(first["moved"], second["moved"]) / math.hypot(*first["moved"])
    if not apart <= MOST_APART:
        raise RuntimeError(f"the sites have trained alone, or diverged; the logs are in {folder}")
    seconds = max(first["seconds"], second["seconds"])
    *curve, last = sorted(first["curve"] + second["curve"][:-1])
    return {"loss": first["loss"], "seconds": seconds, "bytes": crossed, "apart": apart,
            "busy_share": (first["cpu_s"] + second["cpu_s"]) / 2 / seconds,
            "step_s": first["step_s"], "parameters": first["parameters"],
            "curve": [*curve, [last[0], seconds, last[2]]]}
