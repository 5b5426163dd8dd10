"""Slurm signals every process of a preempted step, also those of a script's DataLoader."""
from pathlib import Path

import harness
from slurm_jobs import Job, cluster_in


def test_a_preempted_script_is_saved_and_requeued(workspace):
    slow = workspace / "slow"
    worker = {"program": str(Path(__file__).with_name("loader_script.py")),
              "args": [str(slow)]}
    with cluster_in(workspace, {"low": "PreemptMode=CANCEL GraceTime=90"}) as cluster:
        job = Job(cluster, workspace / "low", None)
        del job.variables["VIADUCT_FAILPOINT"]
        job.describe(model=None, data=None, worker=worker, parallel="script", train=None)
        alone = harness.run(job.spec, workspace / "alone", "sites=[{name: a}]", timeout=240)
        assert alone.returncode == 0, alone.stderr
        job.weights = harness.report(workspace / "alone")["weights_sha256"]
        slow.touch()
        job.trains()
        job.preempt()
        job.wait_for(lambda: len(job.book()) > 1)
        assert job.book()[1] == "end preemption", job.story()
        assert "killed by signal" not in (job.dir / "log/worker-a-0.out").read_text()
        slow.unlink()
        job.completes("preemption")
        assert len(harness.report(job.dir)["restarts"]) == 1
