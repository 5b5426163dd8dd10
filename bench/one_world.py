"""One unchanged DDP program under `parallel: torchrun` and under torchrun. A JSON line per part.

A machine's speed drifts, so all jobs of a part stay alive and take turns. The part `link` needs
root, for two network namespaces.
"""
from __future__ import annotations

import argparse
import contextlib
import importlib
import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import mean, median, quantiles
from typing import Any

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE / "rivals"))
import compare  # noqa: E402

sys.path.append(str(HERE.parent / "tests/e2e"))
harness = importlib.import_module("harness")
VIADUCT = HERE.parent / "viaduct"
WARM_STEPS = 2      # DDP builds its buckets again in the second step
FIRST_PORT, PATIENCE_S, LARGE_SUM_S = 7000, 180, 2.5
Json = dict[str, Any]


class Job(contextlib.ExitStack):
    """sites None: one site, in this network namespace."""

    script, site_ranks, command = HERE / "one_world_script.py", 2, VIADUCT

    def __init__(self, sites: compare.FarSites | None) -> None:
        super().__init__()
        self.sites, self.size = sites, self.site_ranks * (2 if sites else 1)
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="bench-world-")))
        self.processes: list[subprocess.Popen[bytes]] = []
        self.ranks: list[socket.socket] = []
        self.push(self._end)
        self.door = self.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self.door.bind(str(self.folder / "orders"))
        self.door.listen()
        self.door.setblocking(False)

    def _end(self, error: object, *_: object) -> None:
        """The ranks end because their sockets are closed."""
        for process in self.processes:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(0 if error else PATIENCE_S)
            process.terminate()
        codes = [process.wait() for process in self.processes]
        if any(codes) or error:
            for path in self.folder / "log", *self.folder.glob("*/log/worker-*.out"):
                print(path.read_text()[-2000:], file=sys.stderr)
        if any(codes) and not error:
            raise RuntimeError(f"a job has ended with the codes {codes}")

    def _spawn(self, site: int, *command: object) -> None:
        env = {**os.environ, "BENCH_SOCKET": str(self.folder / "orders"), "OMP_NUM_THREADS": "1",
               "GLOO_SOCKET_IFNAME": self.sites.device if self.sites else "lo",
               "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
               # For all jobs, so that memory costs them the same.
               "MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(256 << 20)}
        home = self.folder / "far" if site else self.folder
        home.mkdir(exist_ok=True)
        with (self.folder / "log").open("a") as log:
            self.processes.append(subprocess.Popen(
                [*(self.sites.inside(site) if self.sites else []), *map(str, command)], env=env,
                cwd=home, stdin=subprocess.DEVNULL, stdout=log, stderr=log))

    def torchrun(self, port: int) -> None:
        words = [sys.executable, "-m", "torch.distributed.run",
                 f"--nproc-per-node={self.site_ranks}"]
        if not self.sites:
            self._spawn(0, *words, "--standalone", "--local-addr=127.0.0.1", self.script)
            return
        for site in 0, 1:
            self._spawn(site, *words, "--nnodes=2", f"--node-rank={site}", f"--master-port={port}",
                        f"--master-addr={self.sites.address[0]}", self.script)

    def viaduct(self, port: int, codec: str | None, **keys: object) -> None:
        site = {"ranks": self.site_ranks, "threads": 1}
        spec: Json = {"viaduct": "v1", "name": "world", "parallel": "torchrun", "export": None,
                      "worker": {"program": str(self.script)},
                      "sites": [{"name": "a", "via": "local", **site}], **keys}
        if self.sites:
            address = f"{self.sites.address[0]}:{port}"
            spec["sites"].append({"name": "b", "via": "join", **site})
            spec["coordinator"] = {"listen": address, "address": address}
        if codec:
            spec["sync"] = {"between": {"codec": codec}}
        (self.folder / "job.yaml").write_text(json.dumps(spec))
        self._spawn(0, self.command, "run", "job.yaml", "--dir", self.folder / "run")
        if self.sites:
            token = self.folder / "run/state/tokens/b.token"
            harness.wait_for(token.exists, PATIENCE_S, running=self.processes)
            self._spawn(1, self.command, "join", address, "--site", "b", "--token", token,
                        "--dir", self.folder / "join")

    def _has_all_ranks(self) -> bool:
        with contextlib.suppress(BlockingIOError):
            self.ranks.append(self.enter_context(self.door.accept()[0]))
        return len(self.ranks) == self.size

    def ask(self, *order: object) -> list[Any]:
        """The answer of each rank to that method of the script."""
        harness.wait_for(self._has_all_ranks, PATIENCE_S, running=self.processes)
        for rank in self.ranks:
            rank.send(json.dumps(order).encode())
        return [json.loads(rank.recv(1 << 16)) for rank in self.ranks]

    def seconds(self, *order: object) -> list[float]:
        """Of each call, as the mean of the ranks: a rank that begins later waits less."""
        return [mean(each) for each in zip(*self.ask(*order))]


def start(stack: contextlib.ExitStack, names: Sequence[str],
          sites: compare.FarSites | None) -> dict[str, Job]:
    jobs = {name: stack.enter_context(Job(sites)) for name in names}
    for port, (name, job) in enumerate(jobs.items(), FIRST_PORT):
        if name == "torchrun":
            job.torchrun(port)
        else:
            job.viaduct(port, None if name == "viaduct" else name)
        job.ask("steps", WARM_STEPS)
    return jobs


def compared(seconds: dict[str, list[float]]) -> dict[str, Json]:
    figures: dict[str, Json] = {}
    for name, own in seconds.items():
        figures[name] = {"step_ms": round(1e3 * median(own), 1)}
        if name != "torchrun" and "torchrun" in seconds:
            ratios = [a / b for a, b in zip(own, seconds["torchrun"])]
            low, middle, high = (round(q, 3) for q in quantiles(ratios, method="inclusive"))
            figures[name].update(ratio=middle, ratio_quartiles=[low, high])
    return figures


def one_site(turns: int) -> Json:
    with contextlib.ExitStack() as stack:
        jobs = start(stack, ["viaduct", "torchrun"], None)
        seconds: dict[str, list[float]] = {name: [] for name in jobs}
        before = {name: sum(job.ask("cpu_s")) for name, job in jobs.items()}
        for _ in range(turns):
            for name, job in jobs.items():
                # The first step of a turn finds the caches full of the other job.
                seconds[name].append(mean(job.seconds("steps", 3)[1:]))
        ours, theirs = (sum(job.ask("cpu_s")) - before[name] for name, job in jobs.items())
        hashes = {each for job in jobs.values() for each in job.ask("weights")}
    return {"turns": turns, "same_bits": len(hashes) == 1, **compared(seconds),
            "programs_cpu_ratio": round(ours / theirs, 3)}


def round_trips(seconds: Sequence[float], rtt_ms: float) -> Json:
    return {"median": round(1e3 * median(seconds) / rtt_ms, 2),
            "max": round(1e3 * max(seconds) / rtt_ms, 2), "calls": len(seconds)}


def over_a_link(names: Sequence[str], turns: int, mbits: float, rtt_ms: float) -> Json:
    with compare.FarSites(mbits, rtt_ms / 2) as sites, contextlib.ExitStack() as stack:
        jobs = start(stack, names, sites)
        seconds: dict[str, list[float]] = {name: [] for name in jobs}
        crossed = dict.fromkeys(jobs, 0)
        for _ in range(turns):
            for name, job in jobs.items():
                before = sites.crossed()
                seconds[name].append(mean(job.seconds("steps", 2)))
                crossed[name] += sites.crossed() - before
        figures = compared(seconds)
        for name, job in jobs.items():
            alone = job.seconds("small_sums", 15)
            beside = job.seconds("small_sums_beside", int(LARGE_SUM_S * mbits * 1e6 / 32))
            figures[name].update(step_mb_both_ways=round(crossed[name] / turns / 2 / 1e6, 1),
                                 ranks_agree=len(set(job.ask("weights"))) == 1,
                                 small_sum_round_trips=round_trips(alone, rtt_ms),
                                 beside_a_large_sum=round_trips(beside, rtt_ms))
    return {"mbit_s": mbits, "rtt_ms": rtt_ms, "turns": turns, **figures}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("part", nargs="?", choices=["site", "link"], help="default: both")
    parser.add_argument("--turns", type=int, help="default: 40 at one site, 4 over the link")
    parser.add_argument("--mbits", type=float, default=100)
    parser.add_argument("--rtt-ms", type=float, default=50)
    parser.add_argument("--jobs", nargs="+", default=["viaduct", "int8", "torchrun"],
                        help="over the link: viaduct, torchrun, or a codec")
    given = parser.parse_args()
    if given.turns is not None and given.turns < 2:
        parser.error("quartiles need at least 2 turns")
    socket.setdefaulttimeout(PATIENCE_S)
    if given.part != "link":
        print(json.dumps({"bench": "one_world_site", **one_site(given.turns or 40)}), flush=True)
    if given.part != "site":
        figures = over_a_link(given.jobs, given.turns or 4, given.mbits, given.rtt_ms)
        print(json.dumps({"bench": "one_world_link", **figures}))


if __name__ == "__main__":
    main()
