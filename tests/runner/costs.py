"""Reads tests/costs.txt, keeps its rows true, and checks that the programs of CI fit their time.

usage: costs.py write RESULTS.jsonl...    writes the row of each program in these results
       costs.py check PROGRAM...          fails if a program has no row
       costs.py fit CORE_MINUTES PROGRAM...    fails if the programs together cost more
"""
from __future__ import annotations

import statistics
import sys
from dataclasses import dataclass
from pathlib import Path

import results
from tables import ROOT, rows

# Daemons that a test starts use CPU time that is not counted.
LEAST_CORES, MOST_CORES = 0.2, 2.0
# A row is wrong if it misses by this factor and by this time. Smaller differences are noise.
WRONG_FACTOR, WRONG_CORE_S = 1.5, 10
# The speed of a machine is judged by at least this many programs of at least this cost.
LEAST_WITNESSES, WITNESS_CORE_S = 5, 3


@dataclass(frozen=True)
class Cost:
    cores: float = 1.0
    wall_s: float = 5.0

    @property
    def core_s(self) -> float:
        return self.cores * self.wall_s


def measured(result: results.Result) -> Cost:
    """Estimates what a program costs on a machine that it does not share with others."""
    busy_cores = result.cpu_s / max(result.wall_s, 0.01)
    # Other programs stretch only the time in which this one computes.
    alone_s = result.wall_s / (1 + (result.load - 1) * min(busy_cores * result.load, 1))
    alone_s = max(alone_s, result.cpu_s / MOST_CORES, 0.1)
    return Cost(max(result.cpu_s / alone_s, LEAST_CORES), alone_s)


def is_typical(result: results.Result) -> bool:
    """Whether the times count. A program that failed may have ended early, or may have hung."""
    statuses = {test.status for test in result.tests}
    return "passed" in statuses and "failed" not in statuses


def corrections(table: dict[str, Cost], found: dict[str, Cost]) -> dict[str, Cost]:
    """Returns the rows that the table lacks or has wrong, scaled to the table's machine."""
    ratios = [cost.core_s / table[program].core_s for program, cost in found.items()
              if program in table and table[program].core_s >= WITNESS_CORE_S]
    slowness = statistics.median(ratios) if len(ratios) >= LEAST_WITNESSES else 1

    def is_wrong(old: Cost, new: Cost) -> bool:
        less, more = sorted((old.core_s, new.core_s))
        return more > max(WRONG_FACTOR * less, less + WRONG_CORE_S)

    scaled = {program: Cost(cost.cores, cost.wall_s / slowness) for program, cost in found.items()}
    return {program: cost for program, cost in scaled.items()
            if program not in table or is_wrong(table[program], cost)}


def has_source(program: str) -> bool:
    """Whether the program still exists. build/MODE/tests/a is made of tests/a.c or tests/a/."""
    if not program.startswith("build/"):
        return (ROOT / program).exists()
    stem = program.split("/", 2)[2].removesuffix(".fake")
    return any(ROOT.glob(f"{stem}.*")) or any(ROOT.glob(f"{Path(stem).parent}/main.c"))


class Costs:
    def __init__(self) -> None:
        self.path = ROOT / "tests/costs.txt"
        self.rows = {name: Cost(float(cores), float(s)) for name, cores, s in rows(self.path, 3)}

    def of(self, program: str) -> Cost:
        return self.rows.get(program, Cost())

    def found_in(self, ended: list[results.Result]) -> dict[str, Cost]:
        """Returns the costs that these results show. Any result is better than no row."""
        return {result.program: measured(result) for result in ended if has_source(result.program)
                and (is_typical(result) or result.program not in self.rows)}

    def update(self, ended: list[results.Result]) -> None:
        """Corrects the table from a run."""
        self.write(corrections(self.rows, self.found_in(ended)))

    def write(self, new: dict[str, Cost]) -> None:
        """Sets these rows, and removes the rows of programs that are gone."""
        gone = [program for program in self.rows if not has_source(program)]
        if not new and not gone:
            return
        self.rows = {name: cost for name, cost in {**self.rows, **new}.items() if name not in gone}
        lines = [line for line in self.path.read_text().splitlines() if line.startswith("#")]
        lines += [f"{name:<64} | {cost.cores:.1f} | {max(cost.wall_s, 0.1):.1f}"
                  for name, cost in sorted(self.rows.items())]
        self.path.write_text("\n".join([*lines, ""]))
        print(f"tests/costs.txt: {len(new)} rows written, {len(gone)} removed; commit the file")


def main(words: list[str]) -> str | None:
    """Returns the error, if there is one."""
    costs = Costs()
    command, arguments = words[:1], words[1:]
    if command == ["write"]:
        if not arguments:
            return "there are no results yet: run `make test test-ci test-all` first"
        ended = [result for path in arguments for result in results.read(Path(path))]
        costs.write(costs.found_in(ended))
    elif command == ["check"]:
        if missing := [program for program in arguments if program not in costs.rows]:
            return (f"lint: tests/costs.txt has no row for {', '.join(missing)}; "
                    "`make test-changed` runs such programs and adds their rows")
    elif command == ["fit"] and arguments:
        minutes = sum(costs.of(program).core_s for program in arguments[1:]) / 60
        if minutes > float(arguments[0]):
            return (f"lint: the programs of CI cost {minutes:.1f} core-minutes, and may cost "
                    f"{arguments[0]}; make one cheaper, or add one to LATER in tests/tiers.mk")
    else:
        return __doc__
    return None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
