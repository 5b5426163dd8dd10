"""Runs each test program once, and ends with "N passed, N failed, N skipped".

docs/testing.md describes the environment variables that it reads.
"""
from __future__ import annotations

import io
import json
import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from costs import Cost, Costs
from job import Job, is_pytest, must_be_alone, table_name
from load import Load
from pool import Entry, Pool, split
from report import Report
from results import progress_in
from suite import Suite, slice_s
from tables import ROOT, AcceptedSkips

POLL_S = 0.08
OPTIONS = ("--continue", "--update-costs", "--record", "--no-skips")
MOST_PARTS = 1000


def is_ci() -> bool:
    return os.environ.get("CI", "").lower() not in ("", "0", "false")


def chosen_part(entries: list[Entry], text: str) -> list[Entry]:
    """Returns the programs of the part that `text` names as K/N."""
    found = re.fullmatch(r"([0-9]+)/([0-9]+)", text)
    if not found or not 1 <= int(found[1]) <= int(found[2]) <= MOST_PARTS:
        sys.exit(f"TEST_PART is '{text}'; for the second of four parts, use 2/4")
    part = split(entries, int(found[2]))[int(found[1]) - 1]
    print(f"part {text} has {len(part)} of {len(entries)} programs")
    return part


def prepare_environment(seed: str) -> None:
    # These tests expect the weights of a CPU. tests/gpu/run.sh tests real GPUs.
    if os.path.exists("/dev/nvidiactl"):
        os.environ.setdefault("VIADUCT_DEVICE", "cpu")
    os.environ.update(HF_HUB_DISABLE_TELEMETRY="1", ORT_DISABLE_TELEMETRY="1", USE_HUB_KERNELS="NO")
    # Both shorten the start and the exit of PyTorch: see tests/oracle/venv.sh.
    os.environ["TEST_QUICK_PYTHON"] = "1"
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    # Programs share cores. An OpenMP thread that spins takes the core of the one it waits for.
    os.environ.setdefault("OMP_WAIT_POLICY", "passive")
    # So does OpenBLAS, for a tenth of a second after each import of NumPy.
    os.environ.setdefault("OPENBLAS_THREAD_TIMEOUT", "4")
    # hwloc would load the libraries of X11 and OpenCL in each process that counts the cores.
    os.environ.setdefault("HWLOC_PLUGINS_BLACKLIST", "hwloc_gl,hwloc_opencl")
    if seed == "fresh":
        seed = str(random.randrange(2, 2**31))
        print(f"to repeat this run: VIADUCT_TEST_SEED={seed}")
    if not re.fullmatch(r"[0-9]+", seed) or not 0 < int(seed) < 2**31:
        sys.exit(f"VIADUCT_TEST_SEED is '{seed}'; use 'fresh' or a number from 1 to {2**31 - 1}")
    os.environ["VIADUCT_TEST_SEED"] = seed


def refuse_skips(job: Job, accepted: AcceptedSkips) -> None:
    for test in job.output.tests:
        if test.status == "skipped" and not accepted.has(table_name(job.program), test.reason):
            test.status = "failed"
            test.notes = [f"# skipped, and tests/skips.txt does not list the reason: {test.reason}"]


def run(pool: Pool, report: Report, folder: str, suite: Suite | None) -> bool:
    """Returns False if a signal ended the run."""
    signals: list[int] = []
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            signal.signal(number, lambda received, _frame: signals.append(received))
    accepted = AcceptedSkips()
    strict = is_ci()
    timeout_s = os.environ.get("TEST_TIMEOUT_S") or "900"
    jobs: dict[Entry, Job] = {}
    load = Load()
    fills_machine = pool.cores > load.cores
    try:
        while (pool.waiting or jobs) and not signals:
            if suite:
                suite.trim(pool)
            while entry := pool.take() or (
                    pool.take_extra() if fills_machine and load.has_idle_core() else None):
                jobs[entry] = Job(entry.program, Path(tempfile.mkdtemp(dir=folder)), timeout_s,
                                  entry.seed or os.environ["VIADUCT_TEST_SEED"])
            time.sleep(POLL_S)
            threads_per_core = load.sample()
            for job in jobs.values():
                job.loads.append(threads_per_core)
            for entry in [entry for entry, job in jobs.items() if job.has_ended()]:
                pool.release(entry)
                job = jobs.pop(entry)
                if strict:
                    refuse_skips(job, accepted)
                report.add(job)
            for job in jobs.values():
                report.watch(job)
    finally:
        for job in jobs.values():
            job.terminate()
        for job in jobs.values():
            job.wait()
    return not signals


def main(words: list[str]) -> int:
    programs = [word for word in words if word not in OPTIONS]
    if not programs:
        sys.exit("usage: tests/run.sh [--continue] [--update-costs] [--record [--no-skips]] "
                 "PROGRAM|test_NAME.py[::TEST]...")
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True, errors="backslashreplace")
    try:
        cores = float(os.environ.get("TEST_JOBS") or 0)
    except ValueError:
        sys.exit(f"TEST_JOBS is '{os.environ['TEST_JOBS']}'; use a number of cores")
    # These leave the environment, because they do not hold for a runner inside a test.
    part = os.environ.pop("TEST_PART", "")
    limit_s = slice_s(os.environ.pop("SLICE_MINUTES", ""))
    path = Path(os.environ.pop("TEST_RESULTS", "") or ROOT / "build/results/last.jsonl")
    path.parent.mkdir(parents=True, exist_ok=True)
    costs = Costs()
    is_suite = "--record" in words
    # The costs of a suite change while it runs, so they must not decide its parts.
    entries = [Entry(p, Cost() if is_suite else costs.of(table_name(p)), must_be_alone(p))
               for p in programs]
    if part:
        entries = chosen_part(entries, part)
        programs = [entry.program for entry in entries]
    seed = os.environ.get("VIADUCT_TEST_SEED") or "1"
    progress = progress_in(path, programs, seed) if "--continue" in words else None
    prepare_environment(progress.seed if progress else seed)
    if progress and progress.ended:
        print(f"continuing after {len(progress.ended)} of {len(programs)} programs, with "
              f"VIADUCT_TEST_SEED={progress.seed}; to begin again, delete {path}")
        ended = {result.program for result in progress.ended}
        entries = [entry for entry in entries if entry.program not in ended]
    install = ["bash", "tests/oracle/venv.sh", "pytest"]
    if any(map(is_pytest, programs)) and subprocess.call(install, cwd=ROOT) != 0:
        sys.exit("pytest could not be installed")
    suite = Suite(programs, limit_s) if is_suite else None
    pool = suite.pool(cores) if suite else Pool(entries, cores)
    began_s = time.monotonic()
    with path.open("w") as results, tempfile.TemporaryDirectory(prefix="viaduct-run-") as folder:
        os.environ["TEST_FORKS"] = f"{os.getpid()}:{folder}"     # see tests/loop/forks.py
        report = Report(results, suite.note if suite else None)
        if progress:
            print(json.dumps({"inputs": progress.inputs, "seed": os.environ["VIADUCT_TEST_SEED"]}),
                  file=results, flush=True)
            for result in progress.ended:
                report.record(result)
        if not run(pool, report, folder, suite):
            return 130
        # CI leaves its clone alone. And a changed table would move programs between the parts.
        if "--update-costs" in words and not (is_ci() or part or os.environ.get("TEST_FULL")):
            costs.update(report.ended)
        if suite:
            suite.close(report, needs_all="--no-skips" in words)
        report.close(time.monotonic() - began_s)
    return 1 if report.counts["failed"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
