"""Runs of ending_job.py, and what must hold however they end."""
import contextlib
import os
import signal

import harness
import trainer_runs
from loop import own_runs

# Scripts end as they do for users, with the last garbage collections.
os.environ.pop("TEST_QUICK_PYTHON", None)


def spec_of(folder, what, ranks=(1, 1), epochs=3, **top):
    """The last rank has the fault."""
    culprit = f"{'ab'[len(ranks) - 1]}{ranks[-1] - 1}"
    return own_runs.write_spec(folder, own_runs.HERE / "ending_job.py", what, folder, epochs,
                               culprit, ranks=ranks, **top)


def start_until_due(spec):
    process = harness.start(spec, spec.parent / "run")
    harness.wait_for((spec.parent / "due").exists, own_runs.TIMEOUT_S, running=[process],
                     story=spec.parent / "run")
    return process


def under_mpirun(spec, ranks=2):
    """The finished `mpirun viaduct run`."""
    return trainer_runs.run(spec, mpi_ranks=ranks)


def terminal(process):
    return process.communicate(timeout=own_runs.TIMEOUT_S)[1]


def terminate_all(folder):
    """As Slurm does: the ranks and their loader processes first."""
    for pid in [*harness.script_ranks(folder / "run", "ending_job.py"),
                *(pid for pid, _ in harness.processes(folder / "run"))]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)


def assert_no_helpers(folder):
    pids = [int(pid) for file in folder.glob("helpers-*") for pid in file.read_text().split()]
    assert pids
    assert [pid for pid in pids if not harness.has_exited(pid)] == []


def assert_cleaned_up(folder, *ranks):
    missing = [f"{name}-{rank}" for rank in ranks for name in ("finally", "atexit")
               if not (folder / f"{name}-{rank}").exists()]
    assert missing == [], harness.logs(folder / "run")
    assert_no_helpers(folder)


def assert_saved(folder, status, at_least=4):
    report = harness.report(folder / "run")
    assert report["status"] == status, harness.logs(folder / "run")
    assert report["checkpoint"]["step"] == report["steps"] >= at_least
    assert not list(folder.glob("after-*"))
    return report
