"""The time of an unchanged program's step at one site, against another build of Viaduct.

The runs stay alive and take turns. It prints a JSON line per model. `ratio` is this build's time
over the other's, and `noise` is the same ratio for two runs of the other build.
"""
from __future__ import annotations

import argparse
import contextlib
import json
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median, quantiles
from typing import Callable

HERE = Path(__file__).resolve().parent
# The width of the layers, the batch, and the steps of a turn, which are a multiple of 16.
MODELS = {"tiny": (16, 4, 96), "2M": (512, 32, 16)}


@contextlib.contextmanager
def running(clone: Path, model: tuple[int, ...]) -> Iterator[Callable[[], float]]:
    """Yields a function that lets the run make one turn, and returns its seconds per step."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for pipe in "turns", "times":
            os.mkfifo(folder / pipe)
        (folder / "spec.yaml").write_text(json.dumps({
            "viaduct": "v1", "name": "steps", "parallel": "torchrun", "export": None,
            "worker": {"program": str(HERE / "step_checks_script.py"), "resume_args": [],
                       "args": [name, *map(str, model)]},
            "checkpoint": {"folder": "out"}, "sites": [{"name": "a", "ranks": 1, "threads": 1}]}))
        with subprocess.Popen([clone / "viaduct", "run", "spec.yaml", "--dir", "run"], cwd=folder,
                              stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL):
            with open(folder / "turns", "w", buffering=1) as turns, open(folder / "times") as times:
                def turn() -> float:
                    print(file=turns)
                    return float(times.readline())
                yield turn


def _spread(ratios: list[float]) -> list[float]:
    return [round(each, 3) for each in quantiles(ratios, n=4)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("release", type=Path, help="another built clone")
    parser.add_argument("--turns", type=int, default=60)
    given = parser.parse_args()
    for name, model in MODELS.items():
        with contextlib.ExitStack() as stack:
            runs = [stack.enter_context(running(clone.resolve(), model))
                    for clone in (HERE.parent, given.release, given.release)]
            rows = [[turn() for turn in runs] for _ in range(given.turns + 1)][1:]
        times_ms = [round(1000 * median(each), 3) for each in zip(*rows)]
        print(json.dumps({"model": name, "ms": times_ms,
                          "ratio": _spread([own / other for own, other, _ in rows]),
                          "noise": _spread([again / other for _, other, again in rows])}))


if __name__ == "__main__":
    main()
