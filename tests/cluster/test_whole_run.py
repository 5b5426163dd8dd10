"""The whole product on the test cluster: submit, relay, join, saves by all ranks, restarts."""
import os

import harness
import pytest
from cluster.training import Training


@pytest.mark.parametrize("torch", [False, pytest.param(True, marks=pytest.mark.full)],
                         ids=["plain", "pytorch"])
def test_a_killed_rank_costs_no_save(cluster, torch):
    job = Training(cluster, holds=[5], torch=torch).start()
    job.held(5)
    job.kill(3, 5)
    job.resumes(5)
    job.ends_undisturbed()
    restart, = harness.report(job.run_dir)["restarts"]
    assert (restart["who"], restart["lost_steps"]) == ("worker onprem/3", 2)
    assert os.stat(job.run_dir).st_uid == cluster.login.user.uid != 0


@pytest.mark.full
def test_a_lost_cloud_rank_0_and_a_requeue_cost_no_save(cluster):
    job = Training(cluster, holds=[5, 8], cloud_first=True).start()
    job.held(5)
    job.kill(0, 5)
    job.resumes(5)
    job.held(8)
    cluster.slurm.ask("scontrol", "requeue", job.number)
    cluster.slurm.start_again(job.number)
    job.resumes(8)
    job.ends_undisturbed()
    assert cluster.slurm.job(job.number)["Restarts"] == "1"
