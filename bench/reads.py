"""Measures what the comparison of the sites' reads costs an unchanged program.

Two sites of one rank run on this machine. Runs with and without the comparison take turns. It
prints a JSON line per part, with the ratios of the epoch and of the whole run. `rest` is the run
without its epoch, which includes the wait for the comparison at the end.
"""
from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

HERE = Path(__file__).resolve().parent
SAMPLE_BYTES, FOLDERS, BLOCK_BYTES = 3072, 100, 1 << 24
# Without these variables, the library records nothing, so the parents have nothing to compare.
WRAPPER = """#!/bin/sh
[ "$1" = with ] || unset VIADUCT_READS VIADUCT_ORDER
shift
exec "{python}" "{script}" "$@"
"""


def make_data(work: Path, part: str, given: argparse.Namespace) -> None:
    if part == "files":
        for number in range(given.samples):
            (folder := work / f"files/{number % FOLDERS}").mkdir(parents=True, exist_ok=True)
            (folder / str(number)).write_bytes(os.urandom(SAMPLE_BYTES))
    else:
        block = os.urandom(BLOCK_BYTES)
        with (work / "large.bin").open("wb") as file:
            for _ in range(max(int(given.gb * 1e9) // BLOCK_BYTES, 1)):
                file.write(block)


def run(work: Path, *args: str) -> tuple[float, float, float]:
    """Returns the seconds of the epoch, of the whole run, and of their difference."""
    (work / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "reads", "parallel": "torchrun", "export": None,
        "worker": {"program": "./start.sh", "args": args},
        "sites": [{"name": name, "ranks": 1} for name in "ab"]}))
    shutil.rmtree(work / "run", ignore_errors=True)
    path = f"{os.path.dirname(sys.executable)}{os.pathsep}{os.environ['PATH']}"
    began_s = time.monotonic()
    done = subprocess.run([HERE.parent / "viaduct", "run", "job.yaml", "--dir", "run"], cwd=work,
                          env={**os.environ, "PATH": path}, check=False, capture_output=True)
    if done.returncode:
        sys.exit(done.stderr.decode(errors="replace"))
    epoch_s, run_s = float((work / "epoch_s").read_text()), time.monotonic() - began_s
    return epoch_s, run_s, run_s - epoch_s


def measure(work: Path, part: str, given: argparse.Namespace) -> dict[str, object]:
    (wrapper := work / "start.sh").write_text(
        WRAPPER.format(python=sys.executable, script=HERE / "reads_script.py"))
    wrapper.chmod(0o755)
    turns = [{mode: run(work, mode, part, str(given.samples), str(given.channels))
              for mode in ("with", "without")[::(-1) ** turn]} for turn in range(given.turns)]
    figures: dict[str, object] = {"part": part}
    for at, name in enumerate(("epoch", "run", "rest")):
        ratios = sorted(round(turn["with"][at] / turn["without"][at], 3) for turn in turns)
        added_s = median(turn["with"][at] - turn["without"][at] for turn in turns)
        figures[name] = {"without_s": round(median(turn["without"][at] for turn in turns), 2),
                         "added_s": round(added_s, 2),
                         "ratio": round(median(ratios), 3), "ratios": ratios}
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=["files", "map"], default=["files", "map"])
    parser.add_argument("--samples", type=int, default=100_000, help="also the number of files")
    parser.add_argument("--gb", type=float, default=10, help="size of the mapped file")
    parser.add_argument("--channels", type=int, default=32, help="of the first convolution")
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--folder", help="for the data; default: TMPDIR")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="viaduct-reads-", dir=given.folder) as work:
        for part in given.parts:
            make_data(Path(work), part, given)
        os.sync()
        # The first run would load PyTorch from the disk, and pay for that alone.
        subprocess.run([sys.executable, "-c", "import torch._dynamo"], check=True)
        for part in given.parts:
            print(json.dumps(measure(Path(work), part, given)), flush=True)


if __name__ == "__main__":
    main()
