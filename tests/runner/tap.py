"""Reads the output of a test program: "ok 1 - name", "not ok 2", "ok 3 # SKIP why", "1..3"."""
from __future__ import annotations

import re
from dataclasses import dataclass, field

RESULT = re.compile(r"(not )?ok\b *\d* *(?:- )?(.*?)(?: *# SKIP\b *(.*))?$")
PLAN = re.compile(r"1\.\.(\d+)")
# cmocka's line has no place for a reason, so test_skip() of tests/unit/unit.h prints it on stderr.
CMOCKA_REASON = re.compile(r"^# skipped: (.*)$", re.MULTILINE)


@dataclass
class Test:
    name: str
    status: str  # passed, failed or skipped
    reason: str = ""
    wall_s: float = 0.0
    cpu_s: float = 0.0
    notes: list[str] = field(default_factory=list)


@dataclass
class Output:
    tests: list[Test] = field(default_factory=list)
    planned: int = 0

    def read(self, line: str) -> None:
        if plan := PLAN.match(line):
            self.planned += int(plan[1])
        elif result := RESULT.match(line):
            failed, name, reason = result.groups()
            # cmocka 1.1.5 prints a skip as "not ok 3 # SKIP name".
            if reason is not None and not (failed and name):
                self.tests.append(Test(name, "skipped", reason))
            else:
                self.tests.append(Test(name, "failed" if failed else "passed"))
        elif self.tests and self.tests[-1].status == "failed":
            self.tests[-1].notes.append(line)

    def count(self, status: str) -> int:
        return sum(test.status == status for test in self.tests)

    def add_cmocka_reasons(self, stderr: str) -> None:
        nameless = [test for test in self.tests if test.status == "skipped" and not test.name]
        reasons = CMOCKA_REASON.findall(stderr)
        if reasons and len(reasons) != len(nameless):
            reasons = ["; ".join(sorted(set(reasons)))] * len(nameless)
        for test, reason in zip(nameless, reasons):
            test.name, test.reason = test.reason, reason

    def finish(self, exit_code: int) -> None:
        """Adds one failure if the program died or stopped early without reporting a failure."""
        if self.count("failed"):
            return
        if exit_code != 0:
            self.tests.append(Test(f"ended with exit code {exit_code}", "failed"))
        elif not self.tests or len(self.tests) != self.planned:
            name = f"ran {len(self.tests)} tests, its plan (1..N) has {self.planned}"
            self.tests.append(Test(name, "failed"))
