"""Measures what a byte and a small call cost between two sites on loopback, against gloo.

Each site has one rank and one server. The hop between the sites has TLS, and the hop from a server
to the rank beside it is shared memory. Both jobs and `openssl speed` take turns. CPU seconds are
those of all processes of a job. It prints a JSON line for each kind of call.
"""
from __future__ import annotations

import argparse
import contextlib
import json
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import one_world
from one_world import Json

CIPHER_PASSES = {"all_reduce": 4, "send_recv": 2, "broadcast": 2}
LARGE_CALLS, SMALL_CALLS = 6, 200       # in each turn


class Job(one_world.Job):
    script = one_world.HERE / "one_world_bytes_script.py"

    def _pids(self) -> Iterator[int]:
        for path in Path("/proc").glob("[0-9]*/environ"):
            with contextlib.suppress(OSError):
                if f"BENCH_SOCKET={self.folder}/".encode() in path.read_bytes():
                    yield int(path.parent.name)

    def measure(self, *order: object) -> tuple[list[Any], float, float]:
        """Returns the ranks' answers, the seconds, and the CPU seconds of the job's processes."""
        clocks = [~pid << 3 | 2 for pid in self._pids()]        # as clock_getcpuclockid()
        began_s, cpu_s = time.perf_counter(), sum(map(time.clock_gettime, clocks))
        answers = self.ask(*order)
        return answers, time.perf_counter() - began_s, sum(map(time.clock_gettime, clocks)) - cpu_s


def cipher_s_per_gb() -> float:
    """Returns the CPU seconds of one pass over full records of TLS."""
    said = subprocess.run(["openssl", "speed", "-mr", "-seconds", "1", "-bytes", "16384", "-evp",
                           "aes-128-gcm"], capture_output=True, text=True, check=True).stdout
    return 1e9 / float(said.rpartition(":")[2])


def turn(jobs: dict[str, Job]) -> dict[str, Json]:
    pass_s, figures = cipher_s_per_gb(), {}
    for call, passes in CIPHER_PASSES.items():
        row = figures[call] = {"cipher_cpu_s_per_gb": passes * pass_s}
        for name, job in jobs.items():
            (size_bytes, _), wall_s, cpu_s = job.measure(call, LARGE_CALLS)
            row[f"{name}_cpu_s_per_gb"] = 1e9 * cpu_s / size_bytes
            row[f"{name}_mb_s"] = size_bytes / wall_s / 1e6
        row["ratio"] = row["viaduct_cpu_s_per_gb"] / (row["gloo_cpu_s_per_gb"] + passes * pass_s)
    row = figures["small_all_reduce"] = {}
    for name, job in jobs.items():
        seconds, _, cpu_s = job.measure("small_sums", SMALL_CALLS)
        row[f"{name}_us"] = 1e6 * median((a + b) / 2 for a, b in zip(*seconds))
        row[f"{name}_cpu_us"] = 1e6 * cpu_s / SMALL_CALLS
    row["ratio"] = row["viaduct_us"] / row["gloo_us"]
    return figures


def start(stack: contextlib.ExitStack) -> dict[str, Job]:
    jobs = {name: stack.enter_context(Job(None)) for name in ("viaduct", "gloo")}
    jobs["viaduct"].viaduct(0, None, sites=[
        {"name": name, "via": "local", "ranks": 1, "threads": 1, "ps_shards": 1} for name in "ab"])
    jobs["gloo"].torchrun(0)
    for job in jobs.values():
        for call in CIPHER_PASSES:
            job.ask(call, 2)
    return jobs


def report(turns: list[dict[str, Json]]) -> None:
    for call, keys in turns[0].items():
        low, _, high = quantiles((each[call]["ratio"] for each in turns), method="inclusive")
        medians = {key: round(median(each[call][key] for each in turns), 2) for key in keys}
        print(json.dumps({"bench": f"one_world_{call}", **medians,
                          "ratio_quartiles": [round(low, 2), round(high, 2)]}))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=11)
    given = parser.parse_args()
    if given.turns < 2:
        parser.error("quartiles need at least 2 turns")
    socket.setdefaulttimeout(one_world.PATIENCE_S)
    with contextlib.ExitStack() as stack:
        jobs = start(stack)
        report([turn(jobs) for _ in range(given.turns)])


if __name__ == "__main__":
    main()
