"""The runner's two tables: what programs cost, and which skips CI accepts."""
from __future__ import annotations

from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def rows(path: Path, columns: int) -> list[list[str]]:
    found = []
    for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
        if line.strip() and not line.startswith("#"):
            cells = [cell.strip() for cell in line.split("|")]
            if len(cells) != columns or not all(cells):
                raise SystemExit(f"{path}:{number}: expected {columns} cells between '|'")
            found.append(cells)
    return found


@dataclass(frozen=True)
class Cost:
    cores: float = 1.0
    wall_s: float = 5.0


# The table has only programs of CI. Those of tests/long begin before them.
LONG_COSTS = [("tests/long/sim_campaign.sh", Cost(1, 6000)),
              ("tests/long/test_*", Cost(1, 500)), ("tests/long/*", Cost(1, 400))]


class Costs:
    def __init__(self, path: Path = ROOT / "tests/costs.txt") -> None:
        self.rows = [(glob, Cost(float(cores), float(s))) for glob, cores, s in rows(path, 3)]
        self.rows += LONG_COSTS

    def of(self, program: str) -> Cost:
        return next((cost for glob, cost in self.rows if fnmatchcase(program, glob)), Cost())


class AcceptedSkips:
    def __init__(self, path: Path = ROOT / "tests/skips.txt") -> None:
        self.rows = rows(path, 3)

    def has(self, program: str, reason: str) -> bool:
        return any(fnmatchcase(program, glob) and reason == text for glob, text, _why in self.rows)
