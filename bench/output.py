"""Measures whether the output of a joined site delays its gradients. Needs root.

Two jobs of two sites take turns on one emulated link. Both print the same, and the joined site of
one job sends that output. A third job that keeps its output shows the noise. Each turn waits until
the job before it has sent all its lines, or they would delay the other job.
"""
from __future__ import annotations

import argparse
import contextlib
import json
import socket
import time
from statistics import mean, quantiles

import one_world
from one_world import HERE, Json, compare

CHOICES = {"keep": "keep", "send": "send", "keep_again": "keep"}
QUIET_S = 1.5       # an agent reads the output twice per second


class Job(one_world.Job):
    script, site_ranks = HERE / "output_script.py", 1
    choice = "keep"

    def _spawn(self, site: int, *command: object) -> None:
        super()._spawn(site, *command, *(["--logs", self.choice] if site else []))

    def received_bytes(self) -> int:
        """Returns what the coordinator has stored, once no more arrives."""
        before, now = -1, 0
        while now != before:
            time.sleep(QUIET_S * (self.choice == "send"))
            before, now = now, sum(path.stat().st_size
                                   for path in self.folder.glob("run/log/joined-*.txt"))
        return now


def measure(given: argparse.Namespace) -> Json:
    seconds: dict[str, list[float]] = {name: [] for name in CHOICES}
    received = {}
    with contextlib.ExitStack() as stack:
        sites = stack.enter_context(compare.FarSites(given.mbits, given.rtt_ms / 2))
        jobs = {name: stack.enter_context(Job(sites)) for name in CHOICES}
        for port, (name, job) in enumerate(jobs.items(), one_world.FIRST_PORT):
            job.choice = CHOICES[name]
            job.viaduct(port, None)
            job.ask("steps", one_world.WARM_STEPS, 0)
        for turn in range(given.turns):
            for name in list(jobs)[::-1 if turn % 2 else 1]:
                seconds[name].append(mean(jobs[name].seconds("steps", given.steps, given.lines)))
                received[name] = jobs[name].received_bytes()
    if received["keep"] or not received["send"]:
        raise SystemExit(f"the wrong jobs have sent output: {received}")
    ratios = {name: quantiles([a / b for a, b in zip(each, seconds["keep"])], method="inclusive")
              for name, each in seconds.items() if name != "keep"}
    return {"step_ms": {name: round(1e3 * mean(each), 1) for name, each in seconds.items()},
            "quartiles_over_keep": {name: [round(q, 3) for q in each]
                                    for name, each in ratios.items()},
            "received_bytes": received["send"]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=8)
    parser.add_argument("--steps", type=int, default=20, help="of a turn")
    parser.add_argument("--lines", type=int, default=150, help="of 100 bytes, in each step")
    parser.add_argument("--mbits", type=float, default=100)
    parser.add_argument("--rtt-ms", type=float, default=50)
    given = parser.parse_args()
    if given.turns < 2:
        parser.error("quartiles need at least 2 turns")
    socket.setdefaulttimeout(one_world.PATIENCE_S)
    print(json.dumps({"bench": "output", **vars(given), **measure(given)}))


if __name__ == "__main__":
    main()
