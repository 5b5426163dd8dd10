"""Measures the CPU time that Viaduct's parents need for a save. A JSON line per part.

Two sites have folders of their own. Their parents and ranks are threads of this process, as in
tests/world, so the figures have no PyTorch and no network in them.
"""
from __future__ import annotations

import argparse
import contextlib
import json
import os
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
sys.path[:0] = [str(ROOT / "tests"), str(ROOT / "tests/e2e"), str(ROOT / "python")]

from world.folder_sites import Run, prepare  # noqa: E402

from viaduct.world.folder.live import keeper  # noqa: E402

POLL_S = 0.1
UNMEASURED_SAVES = 2    # they take the old files into the copies, and set them apart


@contextlib.contextmanager
def started() -> Iterator[Run]:
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(prepare(Path(folder)))
        run = Run(Path(folder))
        try:
            run.start()
            run.step()
            yield run
        finally:
            run.kill()


def write(folder: Path, count: int) -> None:
    for number in range(count):
        (folder / str(number // 100)).mkdir(parents=True, exist_ok=True)
        (folder / f"{number // 100}/{number}.bin").write_bytes(os.urandom(100))


def copy_cpu_s(run: Run) -> float:
    """Ends a save, and returns the CPU time until both sites have its files and its copy."""
    began_s, step = time.process_time(), run.steps[0]
    run.write(0, "last.pt", os.urandom(1000))
    run.call([0], [1], looks=False)
    run.step()
    while run.link.steps.count(step) < 2 or run.copies[1]._keeper.pending.changes:
        assert not run.link.failures, run.link.failures
        time.sleep(POLL_S)
    return time.process_time() - began_s


def small_save(old_count: int, saves: int) -> dict[str, float]:
    with started() as run:
        write(run.roots[0] / "old", old_count)
        seconds = [copy_cpu_s(run) for _ in range(UNMEASURED_SAVES + saves)][UNMEASURED_SAVES:]
    return {"old_files": old_count, "cpu_ms": round(1e3 * statistics.median(seconds), 1)}


def large_saves(count: int) -> dict[str, object]:
    seconds = []
    with started() as run:
        for save in range(3):
            write(run.roots[0] / f"save-{save}", count)
            seconds.append(round(copy_cpu_s(run), 1))
    return {"files_per_save": count, "cpu_s": seconds}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--old", type=int, nargs="*", default=[500, 50_000])
    parser.add_argument("--files", type=int, nargs="*", default=[20_000])
    parser.add_argument("--saves", type=int, default=10)
    given = parser.parse_args()
    keeper.SCAN_S = 3600.0      # that scan takes 0.2 % of a core, with or without saves
    for count in given.old:
        print(json.dumps(small_save(count, given.saves)), flush=True)
    for count in given.files:
        print(json.dumps(large_saves(count)), flush=True)


if __name__ == "__main__":
    main()
