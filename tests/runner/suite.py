"""One call of a long suite: which programs run, in which order, and what the record learns."""
from __future__ import annotations

import os
import subprocess
import time
from dataclasses import replace

from costs import measured
from job import must_be_alone, table_name
from pool import Entry, Pool
from record import NONE, PATH, Record, Row, expected_s
from report import Report
from results import Result, files_key
from tables import ROOT, AcceptedSkips
from tap import Test

RECORD = str(PATH.relative_to(ROOT))


def due(rows: dict[str, Row], files: str, is_slice: bool) -> list[str]:
    """The programs to run, the most urgent first.

    A failure stays while the files are the same, because a pass would only show that it is rare.
    """
    names = [name for name, row in rows.items() if (row.result, row.files) != ("failed", files)]
    # A whole run continues. If all programs have ended with these files, it begins again.
    if not is_slice and any(row.files != files or row.result == "skipped" for row in rows.values()):
        names = [name for name in names if (rows[name].result, rows[name].files)
                 != ("passed", files)]
    return sorted(names, key=lambda name: (
        rows[name].result != "failed", rows[name].time, -rows[name].cost.wall_s))


def commit() -> str:
    """With a plus sign if the files differ from it."""
    def git(*words: str) -> str:
        return subprocess.check_output(["git", *words], cwd=ROOT, text=True).strip()
    changed = git("status", "--porcelain", "--", ".", f":!{RECORD}")
    return git("rev-parse", "--short=8", "HEAD") + "+" * bool(changed)


def slice_s(text: str) -> float | None:
    try:
        if not text or float(text) > 0:
            return float(text) * 60 if text else None
    except ValueError:
        pass
    raise SystemExit(f"SLICE_MINUTES is '{text}'; use a number above 0, or nothing for no limit")


class Suite:
    def __init__(self, programs: list[str], limit_s: float | None) -> None:
        self._programs, self._limit_s = programs, limit_s
        self._record, self._accepted = Record(), AcceptedSkips()
        self._files, self._commit = files_key(without=PATH)[:8], commit()
        self._began_s = time.monotonic()
        self._seeds: dict[str, str] = {}

    def _rows(self) -> dict[str, Row]:
        return {program: self._record.of(table_name(program)) for program in self._programs}

    def pool(self, cores: float) -> Pool:
        """A program that has failed gets the seed of that failure."""
        rows, seed = self._rows(), os.environ["VIADUCT_TEST_SEED"]
        self._seeds = {name: rows[name].seed if rows[name].result == "failed" else seed
                       for name in due(rows, self._files, self._limit_s is not None)}
        for name, own in self._seeds.items():
            if rows[name].result == "failed":
                print(f"{name} has failed before, so it runs with VIADUCT_TEST_SEED={own}")
        self._began_s = time.monotonic()
        return Pool([Entry(name, rows[name].cost, must_be_alone(name), seed)
                     for name, seed in self._seeds.items()], cores,
                    keeps_order=self._limit_s is not None)

    def trim(self, pool: Pool) -> None:
        """Leaves to the next slice what would end too late. The first program always runs."""
        if self._limit_s is not None:
            left_s = self._limit_s - (time.monotonic() - self._began_s)
            first = next(iter(self._seeds))
            pool.waiting = [entry for entry in pool.waiting if entry.program == first
                            or expected_s(entry.cost, entry.alone) <= left_s]

    def note(self, result: Result) -> None:
        """Also takes the first failure of a program that still runs."""
        name = table_name(result.program)
        row = Row(measured(result), False, "passed",
                  time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime()), self._files,
                  self._seeds[result.program], self._commit)
        if any(test.status == "failed" for test in result.tests):
            row = replace(row, result="failed")
        elif any(test.status == "skipped" and not self._accepted.has(name, test.reason)
                 for test in result.tests):
            row = replace(row, result="skipped")
        self._record.add(name, row)

    def close(self, report: Report, needs_all: bool) -> None:
        """Counts the failures of earlier calls too. With `needs_all`, only a pass is no failure."""
        rows = self._rows()
        failed_now = {result.program for result in report.ended
                      if any(test.status == "failed" for test in result.tests)}
        passed = [name for name, row in rows.items()
                  if (row.result, row.files) == ("passed", self._files)]
        for name, row in rows.items():
            if row.result == "failed" and name not in failed_now:
                why = (f"failed earlier, with VIADUCT_TEST_SEED={row.seed}; mend it, or delete its "
                       f"row in {RECORD} if the machine was at fault")
            elif needs_all and name not in passed and name not in failed_now:
                why = "has not passed, because it skipped a test or did not run"
            else:
                continue
            report.record(Result(name, 0, 0, [Test(why, "failed")]))
        times = [row.time for row in rows.values() if row.time != NONE]
        print(f"of {len(rows)} programs, {len(passed)} have passed with these files, and "
              f"{len(rows) - len(times)} have never run; the oldest result is of "
              f"{min(times, default=NONE)}; commit {RECORD}")
