"""Prints results as programs end, and records them as JSON lines."""
from __future__ import annotations

import json
from collections import Counter
from statistics import fmean
from typing import Callable, TextIO

from job import Job, is_pytest
from results import Result

STATUSES = ("passed", "failed", "skipped")
SLOWEST = 10


def show(lines: list[str], prefix: str = "    ") -> None:
    for line in lines:
        print(prefix + line)


class Report:
    def __init__(self, results: TextIO, note: Callable[[Result], None] | None = None) -> None:
        """`note` gets the result of each program, and each failure as soon as it appears."""
        self.results, self._note = results, note or (lambda _result: None)
        self.ended: list[Result] = []
        self.counts: Counter[str] = Counter()
        self._tests_seen: Counter[Job] = Counter()

    def record(self, result: Result) -> None:
        self.ended.append(result)
        self.counts.update(test.status for test in result.tests)
        print(result.line(), file=self.results, flush=True)

    def watch(self, job: Job) -> None:
        """Names the new failures of a program that still runs."""
        for test in job.output.tests[self._tests_seen[job]:]:
            if test.status == "failed":
                self._note(Result(job.program, job.wall_s, job.cpu_s, [test]))
                print(f"FAILING {job.program}: {test.name}")
                print(json.dumps({"program": job.program, "failing": test.name,
                                  "notes": test.notes}), file=self.results, flush=True)
        self._tests_seen[job] = len(job.output.tests)

    def add(self, job: Job) -> None:
        tests = job.output.tests
        passed, failed, skipped = map(job.output.count, STATUSES)
        print(f"{job.program:<52} {passed:4} passed {failed:3} failed {skipped:3} skipped "
              f"{job.wall_s:6.1f} s {job.cpu_s:6.1f} s CPU")
        for test in tests:
            if test.status == "skipped":
                show([f"{test.name} # SKIP {test.reason}"])
            elif test.status == "failed":
                show([f"not ok - {test.name}", *test.notes[:60]])
        if failed:
            if not is_pytest(job.program):
                show(job.stdout().splitlines()[-15:], "    out: ")
            show(job.stderr.splitlines()[-40:], "    err: ")
        self.record(Result(job.program, job.wall_s, job.cpu_s, tests, fmean(job.loads)))
        self._note(self.ended[-1])

    def close(self, wall_s: float) -> None:
        tests = [(job, test) for job in self.ended for test in job.tests]
        if wall_s >= 10:
            cpu_s = sum(job.cpu_s for job in self.ended)
            print(f"the tests took {wall_s:.0f} s, {cpu_s:.0f} s CPU; see {self.results.name}")
            print("slowest programs:")
            for job in sorted(self.ended, key=lambda job: -job.wall_s)[:SLOWEST]:
                print(f"{job.wall_s:8.1f} s {job.cpu_s:6.1f} s CPU  {job.program}")
            print("slowest tests:")
            for job, test in sorted(tests, key=lambda pair: -pair[1].wall_s)[:SLOWEST]:
                print(f"{test.wall_s:8.1f} s {test.cpu_s:6.1f} s CPU  {job.program}: "
                      f"{test.name[:80]}")
        for job, test in tests:
            if test.status == "failed":
                print(f"FAILED {job.program}: {test.name}")
        print(", ".join(f"{self.counts[status]} {status}" for status in STATUSES))
