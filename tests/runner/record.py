"""tests/checked.txt: the cost and the last result of each program of the long suites.

usage: record.py MINUTES PROGRAM...    fails if the programs together take longer on two cores
       record.py --each MINUTES PROGRAM...    fails if one of them does not fit into such a slice
"""
from __future__ import annotations

import fcntl
import os
import sys
from dataclasses import astuple, dataclass, replace

from costs import Cost, Costs
from job import must_be_alone
from tables import ROOT, rows

PATH = ROOT / "tests/checked.txt"
NONE = "-"
RESULTS = ("passed", "failed", "skipped", NONE)
# Estimates for a program without a row. A full form imports PyTorch anew in each process.
FULL_FORM_FACTOR, LONG_COST = 3, Cost(1, 300)
BUDGET_CORES = 2
# A full pool has three programs on two cores.
STRETCH = 1.5


@dataclass(frozen=True)
class Row:
    cost: Cost
    is_estimate: bool = True
    result: str = NONE
    time: str = NONE        # UTC; NONE sorts before all times
    files: str = NONE       # a hash of the clone's files at that time
    seed: str = NONE
    passed_at: str = NONE   # a commit

    def line(self, program: str) -> str:
        seconds = f"{'~' * self.is_estimate}{max(self.cost.wall_s, 0.1):.1f}"
        return " | ".join([f"{program:<64}", f"{self.cost.cores:.1f}", seconds, *astuple(self)[2:]])


def parsed(cells: list[str]) -> Row:
    program, cores, seconds, result, time, files, seed, passed_at = cells
    try:
        cost = Cost(float(cores), float(seconds.removeprefix("~")))
        if result in RESULTS and (result == NONE or seed.isdigit()) and min(astuple(cost)) > 0:
            return Row(cost, seconds.startswith("~"), result, time, files, seed, passed_at)
    except ValueError:
        pass
    raise SystemExit(f"{PATH}: the row of {program} does not have the form that the header states")


def after(old: Row, new: Row) -> Row:
    """The row after a result. Only a pass ends a failure, and only a pass shows a true cost."""
    if new.result == "passed":
        return new
    if new.result == "skipped" and old.result == "failed":
        return replace(old, time=new.time, files=new.files)
    return replace(old, result=new.result, time=new.time, files=new.files, seed=new.seed)


class Record:
    def __init__(self) -> None:
        self._costs = Costs()
        self._read()

    def _read(self) -> None:
        self.rows: dict[str, Row] = {}
        for cells in rows(PATH, 8):
            if cells[0] in self.rows:       # after a merge; the second could hide a failure
                raise SystemExit(f"{PATH}: {cells[0]} has two rows; delete one of them")
            self.rows[cells[0]] = parsed(cells)

    def of(self, program: str) -> Row:
        if program in self.rows:
            return self.rows[program]
        short = self._costs.rows.get(program)
        return Row(Cost(short.cores, short.wall_s * FULL_FORM_FACTOR) if short else LONG_COST)

    def add(self, program: str, new: Row) -> None:
        """Writes at once, so that a kill loses nothing. Another suite may run beside this one."""
        (ROOT / "build").mkdir(exist_ok=True)
        with (ROOT / "build/checked.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self._read()
            self.rows[program] = after(self.of(program), new)
            lines = [line for line in PATH.read_text().splitlines() if line.startswith("#")]
            lines += [row.line(name) for name, row in sorted(self.rows.items())]
            draft = PATH.with_suffix(".new")
            draft.write_text("\n".join([*lines, ""]))
            os.replace(draft, PATH)


def expected_s(cost: Cost, is_alone: bool) -> float:
    """How long a program takes in a full pool."""
    return cost.wall_s * (1 if is_alone else STRETCH)


def total_s(costs: list[tuple[Cost, bool]]) -> float:
    """How long the programs take on the budget's cores. The flag says that one runs alone."""
    shared = [cost for cost, is_alone in costs if not is_alone]
    return sum(cost.wall_s for cost, is_alone in costs if is_alone) + max(
        [sum(cost.core_s for cost in shared) / BUDGET_CORES,
         *(expected_s(cost, False) for cost in shared)])


def main(words: list[str]) -> str | None:
    """Returns the error, if there is one."""
    is_each = words[:1] == ["--each"]
    if len(words) < 2 + is_each:
        return __doc__
    minutes, *programs = words[is_each:]
    record = Record()
    costs = {name: (record.of(name).cost, must_be_alone(name)) for name in programs}
    if is_each:
        if long := [name for name in programs if expected_s(*costs[name]) > float(minutes) * 60]:
            return (f"lint: a slice of {minutes} minutes is too short for {', '.join(long)}; "
                    "cut the program into more pieces in tests/suites.mk")
    elif (needed := total_s(list(costs.values())) / 60) > float(minutes):
        return (f"lint: by tests/checked.txt, the tests of check-release take {needed:.1f} "
                f"minutes, and may take {minutes}; make one cheaper, or give one to another suite "
                "in tests/suites.mk")
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
