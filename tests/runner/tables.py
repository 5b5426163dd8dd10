"""Reads the tables of tests/, and decides from tests/skips.txt which skips CI accepts."""
from __future__ import annotations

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


class AcceptedSkips:
    def __init__(self, path: Path = ROOT / "tests/skips.txt") -> None:
        self.rows = rows(path, 3)

    def has(self, program: str, reason: str) -> bool:
        return any(fnmatchcase(program, glob) and reason == text for glob, text, _why in self.rows)
