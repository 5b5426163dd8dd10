"""Installs a public program, runs it under torchrun and over sites, and compares the two.

With two ranks, each loss and each saved tensor must have the oracle's bits. With three, the order
of a sum differs, and the losses must agree to 1e-4. Each site must end with the oracle's file
names, apart from the times in them.

The oracle's ranks use the disks of their later sites. So each site begins with its own caches from
an earlier run, and no spec has `accept`. Only ultralytics has `worker.local`, for the cache beside
its data.

If a program's own resume is not exact, or begins a new log, its oracle is killed and resumed at the
same steps. If it saves in the background, the probe lets that save end before the fault.

To add a program, give it a row in `public_programs.py` and a group in `tests/oracle/venv.sh`. Turn
off its telemetry, its checks for updates and its downloads, in both places.
"""
from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

import harness
from public_compare import compare_files, compare_losses
from public_disks import INPUTS, make_disks
from public_forks import forking
from public_inputs import write_inputs
from public_programs import PROGRAMS
from public_sites import run_over_sites
from public_trial import Trial, run_oracle


def check(name: str, folder: Path, ranks: int = 2, faults: int = 0,
          preloaded: tuple[str, ...] = ()) -> None:
    """preloaded: most processes are forks of one that has imported these modules.

    A fork would see no mount, so the sites then share their inputs and caches.
    """
    program, inputs = PROGRAMS[name], folder / "inputs" if preloaded else INPUTS
    subprocess.run(["bash", "tests/oracle/venv.sh", program.packages or "frameworks"],
                   cwd=harness.ROOT, check=True)
    enter = None if preloaded else make_disks(folder / "disks", ranks)
    if preloaded:
        write_inputs(inputs)
    oracle = Trial(program, inputs, folder / "torchrun", ranks,
                   0 if program.resumes_exactly else faults, enter=enter)
    trial = Trial(program, inputs, folder / "viaduct", ranks, faults, enter=enter)
    with forking(trial, preloaded) as commands:
        run_oracle(replace(oracle, commands=commands))
        run_over_sites(replace(trial, commands=commands))
    compare_losses(trial, oracle)
    compare_files(trial, oracle)
