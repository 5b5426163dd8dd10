"""Each node of a Slurm job gets one agent and all its GPUs, or the run ends and names the cause."""
import os
import subprocess
from pathlib import Path

import harness
import pytest
from slurm_places import Placed, cluster_of

NODES = ["n9", "n10", "big"]    # Slurm runs the batch script on n9, but lists `big` first


@pytest.fixture(scope="module")
def cluster(program):
    with harness.workspace() as folder, cluster_of(Path(folder), NODES, 2) as started:
        yield started


@pytest.mark.parametrize("via", ["slurm", pytest.param("join", marks=pytest.mark.full)])
def test_a_restarted_agent_gets_its_node_and_gpus_again(cluster, workspace, via):
    with Placed(cluster, workspace / "job", 3, via=via, slurm={"gres": "gpu:2"}) as job:
        job.wrap("srun", ".", 'echo "$*" >> srun.words')
        job.start()
        places = job.places()
        assert places[0][0] == job.shown("BatchHost")
        assert sorted(places) == sorted([node, "0,1"] for node in NODES)
        job.kill_step(1)
        job.places(2)
        job.ends("COMPLETED")
        assert "--overlap" not in (job.folder / "srun.words").read_text()


@pytest.mark.parametrize("via", ["slurm", pytest.param("join", marks=pytest.mark.full)])
def test_a_rank_may_start_a_tool_with_srun(cluster, workspace, via):
    with Placed(cluster, workspace / "job", 2, via=via) as job:
        job.spec.write_text(job.spec.read_text().replace("echo ", "srun true && echo "))
        job.start()
        job.places()


def test_agents_do_not_wait_for_another_step_of_the_job(cluster, workspace):
    """That step has the name of an agent, as with a second run of the same spec."""
    with Placed(cluster, workspace / "job", 1) as job:
        job.start(first="srun -J viaduct-a sh -c 'touch held; exec sleep 600' &\n"
                        "until [ -e held ]; do sleep 0.1; done")
        job.places()


@pytest.mark.parametrize("via", ["slurm", pytest.param("join", marks=pytest.mark.full)])
@pytest.mark.parametrize("change, told", [
    ("--nodelist=*/--nodelist=n9", "Slurm started the step for node n10 on node n9"),
    ("--mpi=none/--gres=gpu:1", "only 1 of the job's 2 GPUs")], ids=["node", "gpus"])
def test_a_step_with_a_wrong_place_ends_the_run(cluster, workspace, via, change, told):
    with Placed(cluster, workspace / "job", 2, via=via, slurm={"gres": "gpu:2"}) as job:
        job.wrap("srun", "--node.1", f'real --overlap "${{@/{change}}}"; exit')
        job.start("--nodelist=n9,n10")
        job.wait_for(lambda: told in job.output())
        job.ends("FAILED")
        assert not job.seen(1) and job.shown("Restarts") == "0"


@pytest.mark.parametrize("nodes", [1, 2])
def test_several_nodes_refuse_a_mount_with_nocto(cluster, workspace, nodes):
    device = workspace.stat().st_dev
    (workspace / "mounts").write_text(
        f"1 1 {os.major(device)}:{os.minor(device)} / / rw - nfs server:/ rw,vers=4.2,nocto\n")
    wrapper = workspace / "on-nfs"
    wrapper.write_text(f"#!/bin/sh\nexec unshare --mount sh -ec 'mount --bind {workspace}/mounts "
                       f"/proc/$$/mountinfo; exec \"$@\"' sh {harness.PROGRAM} \"$@\"\n")
    wrapper.chmod(0o755)
    with Placed(cluster, workspace / "job", nodes) as job:
        job.start(first=f"export VIADUCT_STEP_PROGRAM={wrapper}")
        job.ends("COMPLETED" if nodes == 1 else "FAILED")
        assert ("is mounted with `nocto`" in job.output()) == (nodes > 1)
    assert "mounted with `nocto`" in subprocess.run(
        [wrapper, "doctor"], cwd=workspace, capture_output=True, text=True, check=False).stdout
