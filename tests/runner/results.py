"""The results file: a JSON line for each program that has ended, and lines about the run."""
from __future__ import annotations

import json
import os
import stat
import subprocess
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from cache import key_of
from tap import Test


@dataclass
class Result:
    program: str
    wall_s: float
    cpu_s: float
    tests: list[Test]
    load: float = 1.0   # threads per core that wanted to run meanwhile, at least 1

    def line(self) -> str:
        return json.dumps(asdict(self, dict_factory=lambda pairs: {
            name: round(value, 2) if isinstance(value, float) else value for name, value in pairs}))


@dataclass
class Progress:
    """Of a run that can continue. Its file begins with `inputs` and `seed`."""
    inputs: str
    seed: str
    ended: list[Result] = field(default_factory=list)


def records(path: Path) -> list[dict[str, Any]]:
    """Without a last line that a kill has cut."""
    return [json.loads(line) for line in path.read_text().split("\n")[:-1]]


def read(path: Path) -> list[Result]:
    return [Result(**{**record, "tests": [Test(**test) for test in record["tests"]]})
            for record in records(path) if "tests" in record]


def files_key(without: Path | None = None) -> str:
    """A hash of the work tree. It is the same in each clone, whatever its umask is."""
    listed = subprocess.run(["git", "ls-files", "-z", "-co", "--exclude-standard"],
                            stdout=subprocess.PIPE, check=False)
    if listed.returncode != 0:
        raise SystemExit("the runner needs a git clone, to see whether a file has changed")
    paths = sorted(filter(Path.is_file, map(Path, os.fsdecode(listed.stdout).split("\0"))))
    return key_of(*(key_of(f"{path} {path.stat().st_mode & stat.S_IXUSR}", path.read_bytes())
                    for path in paths if path.absolute() != without))


def inputs_of(programs: list[str]) -> str:
    """A hash of the work tree, and of what chooses the tests."""
    return key_of(*programs, *(os.environ.get(n, "") for n in ("CI", "TEST_FULL", "FUZZ_SECONDS")),
                  files_key())


def progress_in(path: Path, programs: list[str], seed: str) -> Progress:
    """That of an unfinished run with the same inputs, or none. "fresh" accepts that run's seed."""
    inputs = inputs_of(programs)
    try:
        first, ended = records(path)[0], read(path)
    except (FileNotFoundError, IndexError, ValueError):
        return Progress(inputs, seed)
    same = first.get("inputs") == inputs and seed in ("fresh", first["seed"])
    if same and len(ended) < len(programs):
        return Progress(inputs, first["seed"], ended)
    return Progress(inputs, seed)
