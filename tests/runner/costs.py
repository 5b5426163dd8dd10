"""Rewrites the rows of tests/costs.txt from the results of a run of both tiers.

usage: costs.py TABLE RESULTS.jsonl PROGRAM...
"""
from __future__ import annotations

import sys
from pathlib import Path

import results

SHORTEST_S = 8
# Daemons that a test starts use CPU time that is not counted.
LEAST_CORES, MOST_CORES = 0.2, 2.0


def row(result: results.Result) -> str:
    cores = min(max(result.load * result.cpu_s / result.wall_s, LEAST_CORES), MOST_CORES)
    return f"{result.program:<48} | {cores:.1f} | {result.wall_s:.0f}"


def main(table: Path, path: Path, programs: list[str]) -> None:
    ended = {result.program: result for result in (results.read(path) if path.exists() else [])}
    if missing := [program for program in programs if program not in ended]:
        sys.exit(f"{path} has no result of {missing[0]}: run `make test test-all` first")
    comments = [line for line in table.read_text().splitlines() if line.startswith("#")]
    rows = [row(ended[name]) for name in sorted(programs) if ended[name].wall_s >= SHORTEST_S]
    table.write_text("\n".join([*comments, *rows, ""]))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3:])
