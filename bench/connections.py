"""The rate of a joined node of 8 ranks with the default of 60 connections, and with all of them.

Both jobs stay alive and take turns on one emulated link. It needs root, and prints a JSON line per
link. `ratio` is the rate with few connections over that with all.
"""
from __future__ import annotations

import argparse
import contextlib
import json
import socket
import subprocess
from pathlib import Path
from statistics import median

import one_world
from one_world import HERE, PATIENCE_S, VIADUCT, Json, compare, harness

RANKS = 8
# The share of the link that one connection can carry, and the share of packets that are lost.
LINKS = {"free": (1, 0), "lossy": (1, 0.001), "flow16": (1 / 16, 0), "flow64": (1 / 64, 0)}
BUFFER_PER_WINDOW = 1.4     # Linux counts its own overhead against a socket's buffer


class Job(one_world.Job):
    script, site_ranks = HERE / "connections_script.py", RANKS

    def begin(self, program: Path, port: int, **edge: int) -> None:
        assert self.sites
        sites = [{"name": "a", "ranks": RANKS, "door": f"{self.sites.address[0]}:{port}"},
                 {"name": "b", "ranks": RANKS, "via": "join", **edge}]
        (self.folder / "job.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "lines", "parallel": "torchrun", "export": None,
            "worker": {"program": str(self.script)}, "sites": sites,
            "coordinator": {"door": "a", "silence_seconds": PATIENCE_S}}))
        self._spawn(0, program, "run", "job.yaml", "--dir", self.folder / "run")
        token = self.folder / "run/state/tokens/b.token"
        harness.wait_for(token.exists, PATIENCE_S, running=self.processes)
        self._spawn(1, "env", "https_proxy=", "HTTPS_PROXY=", program, "join", "--token", token,
                    "--dir", self.folder / "join", "--patience", 1)
        self.port = port

    def connections(self) -> int:
        assert self.sites
        return subprocess.check_output([*self.sites.inside(1), "ss", "-Htn", "state", "established",
                                        f"dport = {self.port}"]).count(b"\n")


def limit_flows(sites: compare.FarSites, window_bytes: float) -> None:
    for site in 0, 1:
        subprocess.run([*sites.inside(site), "sysctl", "-qw", "net.ipv4.tcp_wmem=4096 16384 "
                        f"{int(window_bytes * BUFFER_PER_WINDOW)}"], check=True)


def compared(jobs: dict[str, Job], pairs: int, size_bytes: int, turns: int) -> Json:
    """So many ranks of each site send that many bytes together."""
    seconds: dict[str, list[float]] = {name: [] for name in jobs}
    for turn in range(turns + 1):
        for name in sorted(jobs, reverse=turn % 2 == 1):
            seconds[name].append(max(jobs[name].ask(pairs, size_bytes)))
    ratios = sorted(a / b for a, b in zip(seconds["all"][1:], seconds["few"][1:]))
    return {**{f"{name}_mbit_s": round(8e-6 * size_bytes / median(own[1:]), 1)
               for name, own in seconds.items()},
            "ratio": round(median(ratios), 3), "range": [round(ratios[i], 3) for i in (0, -1)]}


def measure(link: str, given: argparse.Namespace) -> Json:
    share, loss = LINKS[link]
    sites = compare.FarSites(given.mbits, given.rtt_ms / 2)
    sites.wan.loss = loss
    with sites, contextlib.ExitStack() as stack:
        if share < 1:
            limit_flows(sites, share * given.mbits * 1e6 / 8 * given.rtt_ms / 1e3)
        probe_bytes = int(share * given.mbits * 1e6 / 4)
        figures: Json = {"one_flow_mbit_s": round(
            8e-6 * probe_bytes / sites.wan.plain_tcp_s(probe_bytes), 1)}
        jobs = {name: stack.enter_context(Job(sites)) for name in ("few", "all")}
        jobs["few"].begin(VIADUCT, 7000)
        if given.release:
            jobs["all"].begin(given.release.resolve() / "viaduct", 7001)
        else:
            jobs["all"].begin(VIADUCT, 7001, connections=1000, ps_shards=RANKS)
        for job in jobs.values():
            job.ask(1, 0)
        figures["all_ranks"] = compared(jobs, RANKS, given.mib << 20, given.turns)
        if link == "flow16":    # as a `send`, or an `all_to_all`
            figures["one_rank"] = compared(jobs, 1, given.mib << 17, given.turns)
        figures["connections"] = {name: job.connections() for name, job in jobs.items()}
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--links", nargs="+", choices=list(LINKS), default=list(LINKS))
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--mbits", type=float, default=200)
    parser.add_argument("--rtt-ms", type=float, default=50)
    parser.add_argument("--mib", type=int, default=96, help="that each site sends in a turn")
    parser.add_argument("--release", type=Path, help="a built clone that runs the job `all`")
    given = parser.parse_args()
    socket.setdefaulttimeout(PATIENCE_S)
    for link in given.links:
        print(json.dumps({"bench": "connections", "link": link, "mbit_s": given.mbits,
                          "rtt_ms": given.rtt_ms, **measure(link, given)}), flush=True)


if __name__ == "__main__":
    main()
