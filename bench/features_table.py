"""Lets the ways of one row of features.py take turns, and prints that row."""
from __future__ import annotations

import argparse
import contextlib
import re
import resource
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from statistics import median
from typing import NamedTuple

import one_world

SCALES = 1, 10
ROW = "{:<27} {:>13} {:>9} {:>9} {:>6}  {:<24} {:>9} {:>9} {:>6} {:>6} {:>12}"


class Cost(NamedTuple):
    wall_s: float
    cpu_s: float | None = None      # of all processes


Ways = Mapping[str, Callable[[], Cost]]


def _ms(costs: list[Cost], field: int) -> str:
    known = [value for each in costs if (value := each[field]) is not None]
    return f"{1e3 * median(known):.2f}" if known else "-"


class Table:
    def __init__(self, given: argparse.Namespace) -> None:
        self.given = given
        self._before_s: dict[str, float] = {}
        print(ROW.format("feature", "size", "ms", "CPU ms", "growth", "baseline", "ms", "CPU ms",
                         "ratio", "of CPU", "its range"))

    def wants(self, feature: str) -> bool:
        return bool(re.search(self.given.rows, feature))

    def compare(self, feature: str, size: str, turns: int, ours: Callable[[], Cost],
                baselines: Ways) -> None:
        if self.wants(feature):
            ways = [ours, *baselines.values()]
            own, *others = map(list, zip(*([way() for way in ways]
                                           for _ in range(self.given.turns or turns))))
            self.show(feature, size, own, dict(zip(baselines, others)))

    def show(self, feature: str, size: str, own: list[Cost],
             baselines: Mapping[str, list[Cost]]) -> None:
        """A feature's second row must have ten times the size of its first."""
        wall_s = median(each.wall_s for each in own)
        growth = f"{wall_s / self._before_s[feature]:.1f}" if feature in self._before_s else ""
        self._before_s[feature] = wall_s
        for name, theirs in baselines.items():
            ratio = median(a.wall_s / b.wall_s for a, b in zip(own, theirs))
            cpu = [a.cpu_s / b.cpu_s for a, b in zip(own, theirs) if a.cpu_s and b.cpu_s]
            print(ROW.format(feature, size, _ms(own, 0), _ms(own, 1), growth, name, _ms(theirs, 0),
                             _ms(theirs, 1), f"{ratio:.2f}", f"{median(cpu):.2f}" if cpu else "-",
                             f"{min(cpu):.2f}-{max(cpu):.2f}" if cpu else "-"), flush=True)


def command(*words: object, cwd: Path | None = None) -> Cost:
    """Runs a command, whose output goes nowhere."""
    began_s, before = time.perf_counter(), resource.getrusage(resource.RUSAGE_CHILDREN)
    done = subprocess.run(list(map(str, words)), cwd=cwd, stdout=subprocess.DEVNULL,
                          stderr=subprocess.PIPE, text=True, check=False)
    wall_s, after = time.perf_counter() - began_s, resource.getrusage(resource.RUSAGE_CHILDREN)
    if done.returncode:
        sys.exit(f"{' '.join(done.args)} has ended with {done.returncode}:\n{done.stderr[-3000:]}")
    return Cost(wall_s, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)


class Loopback(one_world.compare.FarSites):
    """Stands for two machines, so that the second site joins and has a folder of its own."""

    address, device = ("127.0.0.1", "127.0.0.1"), "lo"

    def __init__(self) -> None:
        pass

    def inside(self, site: int) -> list[str]:
        return []


class Job(one_world.Job):
    script = one_world.HERE / "features_script.py"

    def _pids(self) -> Iterator[int]:
        for path in Path("/proc").glob("[0-9]*/environ"):
            with contextlib.suppress(OSError):
                if f"BENCH_SOCKET={self.folder}/".encode() in path.read_bytes():
                    yield int(path.parent.name)

    def cost(self, work: Callable[[], object], count: int = 1) -> Cost:
        """Returns the cost of one of the `count` repetitions in that work."""
        clocks = [~pid << 3 | 2 for pid in self._pids()]        # as clock_getcpuclockid()
        began_s, cpu_s = time.perf_counter(), sum(map(time.clock_gettime, clocks))
        work()
        return Cost((time.perf_counter() - began_s) / count,
                    (sum(map(time.clock_gettime, clocks)) - cpu_s) / count)
