"""Prints results as programs end, and records them as JSON lines."""
from __future__ import annotations

import json
from collections import Counter
from typing import TextIO

from job import Job, is_pytest
from tap import Test

STATUSES = ("passed", "failed", "skipped")
SLOWEST = 10


def show(lines: list[str], prefix: str = "    ") -> None:
    for line in lines:
        print(prefix + line)


class Report:
    def __init__(self, results: TextIO) -> None:
        self.results = results
        self.jobs: list[Job] = []
        self.counts: Counter[str] = Counter()

    def add(self, job: Job) -> None:
        self.jobs.append(job)
        tests = job.output.tests
        self.counts.update(test.status for test in tests)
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
        record = {"program": job.program, **self._times(job), "tests": [
            {"name": test.name, "status": test.status, "reason": test.reason, **self._times(test)}
            for test in tests]}
        print(json.dumps(record), file=self.results, flush=True)

    def close(self, wall_s: float) -> None:
        tests = [(job, test) for job in self.jobs for test in job.output.tests]
        if wall_s >= 10:
            cpu_s = sum(job.cpu_s for job in self.jobs)
            print(f"{wall_s:.0f} s, {cpu_s:.0f} s CPU; all times are in {self.results.name}")
            print("slowest programs:")
            for job in sorted(self.jobs, key=lambda job: -job.wall_s)[:SLOWEST]:
                print(f"{job.wall_s:8.1f} s {job.cpu_s:6.1f} s CPU  {job.program}")
            print("slowest tests:")
            for job, test in sorted(tests, key=lambda pair: -pair[1].wall_s)[:SLOWEST]:
                print(f"{test.wall_s:8.1f} s {test.cpu_s:6.1f} s CPU  {job.program}: "
                      f"{test.name[:80]}")
        for job, test in tests:
            if test.status == "failed":
                print(f"FAILED {job.program}: {test.name}")
        print(", ".join(f"{self.counts[status]} {status}" for status in STATUSES))

    @staticmethod
    def _times(timed: Job | Test) -> dict[str, float]:
        return {"wall_s": round(timed.wall_s, 2), "cpu_s": round(timed.cpu_s, 2)}
