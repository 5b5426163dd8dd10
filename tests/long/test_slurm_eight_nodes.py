"""Each of eight Slurm nodes keeps its one agent and its GPUs, in whatever order the steps start."""
from pathlib import Path

import harness
import pytest
from slurm_places import Placed, cluster_of

NODES = [f"n{i}" for i in range(8)]


@pytest.fixture(scope="module")
def cluster(program):
    with harness.workspace() as folder, cluster_of(Path(folder), NODES, 2) as started:
        yield started


@pytest.mark.parametrize("via", ["slurm", "join"])
def test_restarts_and_a_requeue_keep_the_places(cluster, workspace, via):
    with Placed(cluster, workspace / "job", len(NODES), via=via, slurm={"gres": "gpu:2"}) as job:
        job.wrap("srun", r"--node\ ([0-7])", "sleep 0.$((7 - BASH_REMATCH[1]))")    # last first
        job.start()
        assert job.places() == [[node, "0,1"] for node in NODES]
        for node in (5, 1, 1) if via == "join" else (5, 0, 0):
            starts = max(len(job.seen(rank)) for rank in range(len(NODES)))
            job.kill_step(node)
            job.wait_for(lambda node=node, starts=starts: len(job.seen(node)) > starts)
            job.places(len(job.seen(node)))
        starts = len(job.seen(0))
        job.cluster.command("scontrol", "requeue", job.number)
        job.wait_for(lambda: job.shown("JobState") == "PENDING")
        job.places(starts + 1)
        job.ends("COMPLETED")
