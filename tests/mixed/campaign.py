"""Tries one drawn situation after the other, and keeps the results. The next call continues.

It keeps them, and the files of each failure, in build/results/mixed. A failure shrinks until it
needs each choice and event that is left.
"""
import argparse
import concurrent.futures
import importlib
import itertools
import json
import shutil
import sys
import tempfile
import time
from pathlib import Path

import situations

TESTS = Path(__file__).resolve().parents[1]


def attempt(trials, it, keep=None, only=None):
    """keep: gets the files of a run that has failed."""
    with tempfile.TemporaryDirectory(prefix="viaduct-test-") as folder:
        broken = trials.run(it, Path(folder), only)
        if broken and keep:
            shutil.rmtree(keep, ignore_errors=True)
            shutil.copytree(folder, keep, symlinks=True, ignore=lambda parent, names: [
                name for name in names if Path(parent, name).is_socket()])
    return broken


def shrunk(trials, it, invariant):
    return situations.shrink(it, lambda each: invariant in attempt(trials, each, only=invariant))


class Results:
    """One line for each try. The newest of a seed counts."""

    def __init__(self, folder):
        folder.mkdir(parents=True, exist_ok=True)
        self._path = folder / "results.jsonl"
        self._path.touch()
        self._lines = [json.loads(line) for line in self._path.read_text().splitlines()]

    def add(self, line):
        self._lines.append(line)
        with self._path.open("a") as file:
            file.write(json.dumps(line) + "\n")

    def open_seeds(self, seeds, fixed):
        """Those that have not passed with the situation that they draw today."""
        passed = {line["seed"]: not line["broken"] and line["situation"] for line in self._lines}
        return [seed for seed in seeds if passed.get(seed) != str(situations.draw(seed, **fixed))]

    def passed_in_a_row(self):
        return len(list(itertools.takewhile(lambda line: not line["broken"], self._lines[::-1])))


def campaign(trials, folder, seeds, jobs=1, shrinks=True, **fixed):
    """Returns the results of the seeds that have failed."""
    def one(seed):
        it, began = situations.draw(seed, **fixed), time.monotonic()
        broken = attempt(trials, it, keep=folder / f"seed-{seed}")
        line = {"seed": seed, "situation": str(it), "broken": broken,
                "seconds": round(time.monotonic() - began, 1)}
        if broken and shrinks:
            line["shrunk"] = str(shrunk(trials, it, next(iter(broken))))
        return line

    results, failed = Results(folder), []
    pool = concurrent.futures.ThreadPoolExecutor(jobs)
    try:
        tries = [pool.submit(one, seed) for seed in results.open_seeds(seeds, fixed)]
        for line in (each.result() for each in concurrent.futures.as_completed(tries)):
            results.add(line)
            failed += [line] if line["broken"] else []
            print(describe(line), flush=True)
    finally:
        pool.shutdown(cancel_futures=True)
    print(f"{len(failed)} failed; the last {results.passed_in_a_row()} passed in a row")
    return failed


def describe(line):
    if not line["broken"]:
        return f"seed {line['seed']}: passed in {line['seconds']} s"
    return "\n    ".join([
        f"seed {line['seed']}: FAILED, --replay '{line.get('shrunk', line['situation'])}'",
        *(f"{name}: {text}" for name, text in line["broken"].items())])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--first", type=int, default=1, help="the first seed")
    add("--count", type=int, default=300, help="the number of seeds")
    add("--jobs", type=int, default=1, help="situations side by side")
    add("--results", type=Path, default=TESTS.parent / "build/results/mixed", help="a folder")
    add("--tree", type=Path, default=TESTS.parent, help="a built clone to test")
    add("--fix", type=json.loads, default={}, help='choices for all, like {"framework": "own"}')
    add("--replay", nargs="+", default=[], help="seeds or printed situations; keeps their files")
    add("--no-shrink", action="store_true")
    options = parser.parse_args()
    if "ranks" in options.fix:      # JSON has no tuples
        options.fix["ranks"] = tuple(options.fix["ranks"])
    sys.path += [str(TESTS), str(TESTS / "e2e")]
    results, failed = options.results.resolve(), False
    with importlib.import_module("trial").Trials(options.tree.resolve() / "viaduct") as trials:
        for index, text in enumerate(options.replay):
            it = (situations.draw(int(text), **options.fix) if text.isdigit()
                  else situations.parse(text))
            folder = results / f"replay-{index}"
            shutil.rmtree(folder, ignore_errors=True)
            broken = trials.run(it, folder)
            print(f"{folder}: {it}\n    {broken or 'passed'}", flush=True)
            if broken and not options.no_shrink:
                print(f"    shrunk: {shrunk(trials, it, next(iter(broken)))}", flush=True)
            failed |= bool(broken)
        return failed if options.replay else bool(campaign(
            trials, results, range(options.first, options.first + options.count), options.jobs,
            not options.no_shrink, **options.fix))


if __name__ == "__main__":
    sys.exit(main())
