"""`parallel: torchrun` under each launcher: one world with another site, also after a death."""
import json
import os
import re
import signal
from pathlib import Path

import harness
import net
from cloud import pod_rig
from loop.test_own_launchers import STEPS, Job, cluster, places
from torchrun.test_life import Living
from torchrun.test_stops import SAVE, handler

__all__ = ["cluster"]
PROGRAM = harness.ROOT / "tests/torchrun/scripts/held.py"


def unchanged(job):
    spec = json.loads(job.spec.read_text())
    (job.folder / "work").mkdir()
    job.spec.write_text(json.dumps({
        **spec, "parallel": "torchrun", "checkpoint": {"folder": "out"},
        "worker": {"program": str(PROGRAM), "args": [str(job.gates), STEPS],
                   "folder": str(job.folder / "work"), "resume_args": ["resume"]}}))
    return job


def saved_ranks(job, count):
    ranks = job.ranks_at(3, count)
    job.wait_for(lambda: list(job.dir.glob("ckpt/*/step-*[0-9]/manifest.json")))
    return ranks


def resumed(job, before):
    ranks = [job.told(f"at-3-{rank}", not_by=was) for rank, was in enumerate(before)]
    assert {rank["resumed_at"] for rank in ranks} == {1}
    return ranks


def test_the_agent_calls_mpirun(workspace):
    job = unchanged(Job(workspace, [{"name": "home"}, {"name": "mpi", "via": "mpirun", "ranks": 2}],
                        (3,)))
    run = job.run()
    first = saved_ranks(job, 3)
    assert places(first) == [(0, 3, 0, 1, 0, 2), (1, 3, 0, 2, 1, 2), (2, 3, 1, 2, 1, 2)]
    assert not {"OMPI_COMM_WORLD_RANK", "PMIX_RANK"} & first[2]["env"].keys()
    os.kill(first[2]["pid"], signal.SIGKILL)
    resumed(job, first)
    job.release(3)
    job.ends(run)
    job.check_result(3)


def test_mpirun_starts_the_run(workspace):
    job = unchanged(Job(workspace, [{"name": "mpi", "via": "mpirun", "ranks": 2}], (3,)))
    world = job.run(before=("mpirun", "-n", "2"))
    first = saved_ranks(job, 2)
    status = Path(f"/proc/{first[1]['pid']}/status").read_text()
    os.kill(int(re.search(r"PPid:\s*(\d+)", status)[1]), signal.SIGKILL)    # MPI's own rank
    job.ends(world, code=75)
    job.wait_for(lambda: not harness.processes(job.dir))
    world = job.run("--resume", before=("mpirun", "-n", "2"))
    resumed(job, first)
    job.release(3)
    job.ends(world)
    job.check_result(2)


def test_an_mpi_job_that_joins_outlives_a_death_at_another_site(workspace):
    job = unchanged(Job.with_edge(workspace, {}, {"ranks": 2, "ps_shards": 0}, (3,)))
    join = "run", job.spec, "--coordinator", *job.way_in(), f"worker.folder={workspace}"
    run = job.run()
    job.wait_for(job.takes_joins)
    world = job.start(*join, before=("mpirun", "-n", "2"))
    first = saved_ranks(job, 3)
    os.kill(first[0]["pid"], signal.SIGKILL)
    resumed(job, first)
    job.release(3)
    job.ends(run)
    job.ends(world)
    job.check_result(3)


def test_a_slurm_job_of_two_nodes_is_requeued(workspace, cluster):
    site = {"name": "hpc", "via": "slurm", "nodes": 2, "ranks": 2, "time": "30m"}
    job = unchanged(Job(workspace, [site], (3,)))
    submitted = cluster.command(harness.PROGRAM, "submit", job.spec, "--dir", job.dir, "--json")
    assert submitted.returncode == 0, submitted.stderr
    number = str(json.loads(submitted.stdout)["jobs"][0]["id"])
    first = saved_ranks(job, 2)
    assert places(first) == [(0, 2, 0, 1, 0, 2), (1, 2, 0, 1, 1, 2)]
    assert all(env.get("SLURM_PROCID", env["RANK"]) == env["RANK"]
               for env in (rank["env"] for rank in first))
    cluster.command("scancel", "--batch", "--signal=USR1", number)
    resumed(job, first)
    assert cluster.job(number)["Restarts"] == "1"
    job.release(3)
    job.wait_for(lambda: cluster.job(number).get("JobState") == "COMPLETED")
    job.check_result(2)


def in_slurm(workspace, cluster, holds):
    site = {"name": "a", "via": "slurm", "nodes": 2, "ranks": 2, "time": "30m"}
    world = Living(workspace, holds, sites=[site])
    world.order(8, 0, handler(SAVE, "sys.exit(0)", number="SIGUSR1"))
    world.order(13, 0, handler(SAVE, "sys.exit(0)"))
    submitted = cluster.command(harness.PROGRAM, "submit", world.spec, "--dir", world.dir, "--json")
    assert submitted.returncode == 0, submitted.stderr
    return world, str(json.loads(submitted.stdout)["jobs"][0]["id"])


def test_the_warning_before_the_time_limit_and_scancel_cost_no_step(workspace, cluster):
    world, number = in_slurm(workspace, cluster, [8, 13])
    world.at(8, 0)
    cluster.command("scancel", "--batch", "--signal=USR1", number)
    world.at(13, 1)
    assert "start 1: rank 0 of 2 after step 8" in world.output("a")
    cluster.command("scancel", number)
    world.wait_for(lambda: harness.report(world.dir)["status"] != "running")
    report = harness.report(world.dir)
    assert (report["status"], report["checkpoint"]["step"]) == ("stopped", 13)


def test_a_job_that_never_saves_within_its_time_limit_ends(workspace, cluster):
    world, number = in_slurm(workspace, cluster, [3])
    for start in range(3):
        world.at(3, start)
        cluster.command("scancel", "--batch", "--signal=USR1", number)
    world.wait_for(lambda: cluster.job(number).get("JobState") == "FAILED")
    assert "3 times in a row without a new save" in Path(cluster.job(number)["StdErr"]).read_text()


def test_two_pods_join_and_one_is_evicted(workspace, program, tools):
    tools("kubernetes")
    assert not net.reason_not()
    (workspace / "cluster").mkdir()
    (workspace / "volume").mkdir()
    site = {"name": "cloud", "via": "kubernetes", "nodes": 2, "ranks": 2, "kubernetes": {
        "image": "train", "volume": "data", "mount": str(workspace / "volume")}}
    job = unchanged(Job(workspace, [{"name": "home", "door": "10.78.0.1:7443"}, site], (3,),
                        coordinator={"door": "home"}))
    with net.Switch(3) as switch:
        home, *hosts = (net.inside(name) for name, _ in switch.hosts)
        with pod_rig.cluster(workspace / "cluster", home) as kubectl:
            run = job.run(before=(*home, "env", *map("=".join, kubectl.env.items())))
            job.wait_for(lambda: "site cloud: submitted" in job.output.read_text())
            objects = kubectl.objects("default")
            pods = [pod_rig.start_pod(objects, i, workspace, hosts[i]) for i in (0, 1)]
            first = saved_ranks(job, 3)
            assert places(first) == [(rank, 3, 0, 1, rank, 3) for rank in range(3)]
            pods[1].terminate()
            job.ends(pods[1], code=143)
            pods[1] = pod_rig.start_pod(objects, 1, workspace, hosts[1])
            resumed(job, first)
            job.release(3)
            for process in run, *pods:
                job.ends(process)
    job.check_result(3)
