"""Compares an unchanged program under Viaduct with torchrun, and with its port to torchft.

All three train the small GPT over two sites, stay alive and take turns. It needs root, and prints
a JSON line.
"""
from __future__ import annotations

import argparse
import contextlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from statistics import median, quantiles

import one_world
from one_world import FIRST_PORT, HERE, PATIENCE_S, WARM_STEPS, Json, compare

TORCHFT = compare.ENVIRONMENTS / "torchft/bin"
COPY_S = 5      # for a save to reach the other site before a kill
RESTART_S = 90
LAUNCH = ["-m", "torch.distributed.run", "--nproc-per-node=1", "--max-restarts=100"]


class Job(one_world.Job):
    script, site_ranks, step = HERE / "peers_script.py", 1, 0
    torchft_script = HERE / "peers_torchft_script.py"
    sites: compare.Sites

    def start_viaduct(self, port: int) -> None:
        worker = {"program": str(self.script), "args": ["out"], "resume_args": ["--resume"]}
        self.viaduct(port, None, worker=worker, checkpoint={"folder": "out"})

    def start_torchrun(self, port: int) -> None:
        for site, address in enumerate(self.sites.address):
            self._spawn(site, sys.executable, *LAUNCH, "--nnodes=2", "--rdzv-backend=c10d",
                        f"--rdzv-endpoint={self.sites.address[0]}:{port}", "--rdzv-id=peers",
                        f"--rdzv-conf=is_host={site == 0}", f"--local-addr={address}",
                        self.script, self.folder / "out")

    def start_torchft(self, port: int, async_quorum: bool = False) -> None:
        self._spawn(0, TORCHFT / "torchft_lighthouse", "--min_replicas=2", "--quorum_tick_ms=100",
                    "--join_timeout_ms=10000", f"--bind=[::]:{port}")
        lighthouse = self.processes.pop()   # it does not end with the ranks
        self.callback(lighthouse.wait)
        self.callback(lighthouse.kill)
        for site, address in enumerate(self.sites.address):
            self._spawn(site, "env", f"TORCHFT_LIGHTHOUSE=http://{self.sites.address[0]}:{port}",
                        f"RIVALS_SITE={site}", f"BENCH_ASYNC_QUORUM={async_quorum:d}",
                        TORCHFT / "python", *LAUNCH, f"--master-addr={address}",
                        f"--master-port={port + 100}", self.torchft_script)

    def start_torchft_async(self, port: int) -> None:
        self.start_torchft(port, async_quorum=True)

    def step_s(self, count: int) -> float:
        self.step += count
        began = time.perf_counter()
        self.ask("reach", self.step)
        return (time.perf_counter() - began) / count

    def pause_s(self) -> float:
        """From the kill of a rank one step after a save, until both sites have made a new step."""
        self.ask("save")
        self.step_s(1)      # only this shows Viaduct that the save is complete
        time.sleep(COPY_S)
        victim = max(self.ask("place"))[1]
        self.step += 1
        began = time.perf_counter()
        os.kill(victim, signal.SIGKILL)
        asked, self.ranks = [rank for rank in self.ranks if self._tell(rank)], []
        while len(self.ranks) < self.size:
            ready = select.select([self.door, *asked], [], [], RESTART_S)[0]
            if not ready:
                raise TimeoutError("the job has made no step after the kill")
            for each in ready:
                if each is self.door:
                    asked += filter(self._tell, [self.enter_context(each.accept()[0])])
                    continue
                asked.remove(each)
                with contextlib.suppress(ConnectionError):
                    if each.recv(1 << 16):
                        self.ranks.append(each)
        return time.perf_counter() - began

    def _tell(self, rank: socket.socket) -> bool:
        with contextlib.suppress(ConnectionError):
            return bool(rank.send(json.dumps(["reach", self.step]).encode()))
        return False


def measure(sites: compare.Sites, names: list[str], turns: int, steps: int, kills: int) -> Json:
    with sites, contextlib.ExitStack() as stack:
        jobs = {name: stack.enter_context(Job(sites)) for name in names}
        for port, (name, job) in enumerate(jobs.items(), FIRST_PORT):
            getattr(job, f"start_{name}")(port)
            job.step_s(WARM_STEPS + 1)
        seconds: dict[str, list[float]] = {name: [] for name in jobs}
        crossed = dict.fromkeys(jobs, 0)
        for _ in range(turns):
            for name, job in jobs.items():
                job.step_s(1)       # it finds the caches full of another job, and idle connections
                before = sites.crossed()
                seconds[name].append(job.step_s(steps))
                crossed[name] += sites.crossed() - before
        pauses = [{name: job.pause_s() for name, job in jobs.items()} for _ in range(kills)]
        figures = {}
        for name, job in jobs.items():
            ratios = [a / b for a, b in zip(seconds["viaduct"], seconds[name])]
            figures[name] = {
                "step_s": round(median(seconds[name]), 4),
                "viaduct_over_it": [round(q, 3) for q in quantiles(ratios, method="inclusive")],
                "step_mb_both_ways": round(crossed[name] / turns / steps / 1e6, 1),
                "pauses_s": [round(each[name], 1) for each in pauses],
                "weights": sorted({each[:12] for each in job.ask("weights")})}
    return {"turns": turns, **figures}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=30)
    parser.add_argument("--kills", type=int, default=3, help="of each job")
    parser.add_argument("--peers", nargs="+", choices=["torchrun", "torchft", "torchft_async"],
                        default=["torchrun", "torchft"])
    given = parser.parse_args()
    if given.turns < 2:
        parser.error("quartiles need at least 2 turns")
    subprocess.run(["bash", HERE / "rivals.sh", "--install", "torchft"], check=True)
    os.environ.update(TORCHFT_USE_OTEL="false", OTEL_SDK_DISABLED="true")
    socket.setdefaulttimeout(PATIENCE_S)
    figures = measure(compare.Sites(), ["viaduct", *given.peers], given.turns, 4, given.kills)
    print(json.dumps({"bench": "peers_loopback", **figures}))


if __name__ == "__main__":
    main()
