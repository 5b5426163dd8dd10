"""The recovery run under mpirun, in a Slurm job, and after `viaduct export`."""
import json
import os
import sys

import harness

sys.path.append(str(harness.ROOT / "tests/loop"))
from second_runs import Pruned
from test_own_launchers import cluster  # noqa: F401


def test_the_ranks_of_mpirun_make_both_runs(workspace):
    job = Pruned(workspace, [{"name": "cluster", "via": "mpirun", "ranks": 2}])
    job.let_go()
    job.ends(job.run(before=("mpirun", "-n", "2")))
    job.check_recovered()
    job.ends(job.run("--resume", before=("mpirun", "-n", "2")))


def test_slurm_requeues_the_job_in_the_middle(workspace, cluster):  # noqa: F811
    job = Pruned(workspace, [{"name": "hpc", "via": "slurm", "time": "30m"}])
    submit = harness.PROGRAM, "submit", job.spec, "--dir", job.dir, "--json"
    number = str(json.loads(cluster.command(*submit).stdout)["jobs"][0]["id"])
    job.held(1)
    cluster.command("scancel", "--batch", "--signal=USR1", number)
    job.wait_for(lambda: cluster.job(number).get("Restarts") == "1")
    assert list(job.second.glob("ckpt/hpc/step-*/manifest.json")), job.story()
    job.let_go()
    job.wait_for(lambda: cluster.job(number).get("JobState") == "COMPLETED")
    job.check_recovered()
    assert json.loads(cluster.command(*submit).stdout)["completed"]


def test_export_starts_it_and_it_survives_a_kill_and_a_failed_gate(workspace):
    job = Pruned(workspace, [{"name": "a", "ranks": 2}], export={})
    job.ends(job.run())
    original = (job.dir / "export/float/model.safetensors").read_bytes()
    export = "export", os.path.relpath(job.dir, workspace), "export.recover.steps=40"
    keys = (*export, "export.prune.sparsity=0.5")
    process = job.start(*keys)
    job.held(2, process)
    process.kill()
    process.wait()
    harness.kill_all(job.second)
    job.let_go()
    second_id = (job.second / "state/job").read_text()

    job.ends(job.start(*keys, "export.gate.max_total_drop=-1"), code=3)
    assert "max_total_drop" in harness.report(job.dir)["recovery"]["error"]
    assert not (job.second / "export/float").exists()
    assert (job.dir / "export/float/model.safetensors").read_bytes() == original
    # Both ranks resume at the last step, and end without training.
    job.ends(job.start(*keys, "export.gate.max_total_drop=0.5"))
    job.check_recovered()
    # export.recover.steps is remembered.
    job.ends(job.start(*export[:2], keys[-1], "export.gate.max_total_drop=0.4"))
    served = harness.report(job.second)["export"]["models"][0]
    assert "-0.4000" in served["text"]
    assert (job.second / "state/job").read_text() == second_id

    job.ends(job.start(*export, "export.prune.sparsity=0.3", "export.gate.max_total_drop=0.5"))
    assert (job.dir / "recovery-1/state/job").read_text() == second_id
    assert job.check_recovered()["request"]["prune"]["sparsity"] == 0.3
