"""Runs of ending_trainer.c, started by a shell script."""
import json
import subprocess

import harness

OPEN_MPI = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
            "OMPI_MCA_rmaps_base_oversubscribe": "1", "OMPI_MCA_oob_tcp_if_include": "lo",
            "OMPI_MCA_btl_tcp_if_include": "lo"}
TIMEOUT_S = 300


def write_spec(folder, how="", before="", ranks=1, via="local", **top):
    """before: shell commands of each rank."""
    folder.mkdir(exist_ok=True)
    script = folder / "train.sh"
    script.write_text(f"#!/bin/sh\n{before}\nexec '{harness.driver('ending_trainer')}' {how}\n")
    script.chmod(0o755)
    spec = folder / "job.yaml"
    spec.write_text(json.dumps({
        "viaduct": "v1", "name": "ends", "export": None,
        "worker": {"program": str(script), "folder": str(folder)},
        "train": {"steps": 20, "batch": 4, "lanes": 2, "optimizer": {"name": "sgd", "lr": 0.1}},
        "sites": [{"name": "a", "via": via, "ranks": ranks}], **top}))
    return spec


def start(spec, *args, mpi_ranks=0, **more):
    within = ("mpirun", "-n", str(mpi_ranks)) if mpi_ranks else ()
    return harness.start(spec, spec.parent / "run", *args, within=within, **OPEN_MPI, **more)


def finish(process):
    said = process.communicate(timeout=TIMEOUT_S)[1]
    return subprocess.CompletedProcess([], process.returncode, "", " ".join(said.split()))


def run(spec, *args, **more):
    return finish(start(spec, *args, **more))


def completed(spec, *args, **more):
    """The report of a run that must complete."""
    wrong = harness.complete(spec.parent / "run", run(spec, *args, **more))
    assert not wrong, wrong
    return harness.report(spec.parent / "run")


def assert_cause(spec, result, words):
    """The terminal, the status and the report of a failed run have these words."""
    assert result.returncode == 3 and words in result.stderr, result.stderr
    assert words in harness.report(spec.parent / "run")["error"]
    assert words in " ".join(harness.viaduct("status", spec.parent / "run").stdout.split())
