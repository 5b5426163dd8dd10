"""Joined sites of several nodes: pods, a Slurm job, a node that stays away, SkyPilot."""
import json
import os
import subprocess
import sys
import tempfile
import time

import harness
import net
import pytest
import slurm_cluster
from cloud import pod_rig
from cloud.node_rig import kill_node, start_node
from loop.test_own_launchers import Job, places

STEPS = 300
TASK = harness.ROOT / "jobs/examples/skypilot/task.yaml"
# No network at all, so the parser can look nothing up.
PARSE = """import json, os, sys, sky, yaml
task = sky.Task.from_yaml_config(yaml.safe_load(open(sys.argv[1])), [], [("JOIN_TOKEN", "any")])
(resources,) = task.resources
print(json.dumps([task.num_nodes, task.envs, task.run, resources.job_recovery]))
"""


def walk_until_back(job, held):
    """A site needs steps of the others to come back. Returns the step at which all are held."""
    for step in range(held + 1, STEPS):
        (job.gates / f"hold-{step}").touch()
        job.release(step - 1)
        job.told(f"at-{step}-0")
        time.sleep(1)
        if (job.gates / f"at-{step}-2").exists():
            return step
    raise AssertionError(job.story())


def test_an_own_loop_in_pods_resumes_and_outlives_an_eviction(workspace, program, tools):
    tools("kubernetes")
    assert not net.reason_not()
    (workspace / "cluster").mkdir()
    (workspace / "volume").mkdir()
    site = {"name": "cloud", "via": "kubernetes", "nodes": 2, "ranks": 2, "kubernetes": {
        "image": "train", "volume": "data", "mount": str(workspace / "volume")}}
    job = Job(workspace, [{"name": "home", "door": "10.78.0.1:7443"}, site], (3, 7),
              coordinator={"door": "home"}, sync={"between": {"wait": "forever"}})
    with net.Switch(3) as switch:
        home, *hosts = (net.inside(name) for name, _ in switch.hosts)
        with pod_rig.cluster(workspace / "cluster", home) as kubectl:
            def start(*words):
                job.output.write_text("")
                run = job.run(*words, before=(*home, "env", *map("=".join, kubectl.env.items())))
                job.wait_for(lambda: "site cloud: submitted" in job.output.read_text())
                objects = kubectl.objects("default")
                return run, objects, [pod_rig.start_pod(objects, i, workspace, hosts[i])
                                      for i in (0, 1)]

            run, _, pods = start()
            first = job.ranks_at(3, 3)
            assert {rank["env"]["MASTER_ADDR"] for rank in first[1:]} == {"10.78.0.2"}
            assert harness.viaduct("stop", job.dir).returncode == 0
            for process in run, *pods:
                job.ends(process)

            job.release(3)
            run, objects, pods = start("--resume", "worker.env.CHANGED=yes",
                                       f"worker.args.1={STEPS}")
            second = job.ranks_at(7, 3)
            assert all(rank["env"]["CHANGED"] == "yes" for rank in second)
            pods[1].terminate()
            job.ends(pods[1], code=143)
            pods[1] = pod_rig.start_pod(objects, 1, workspace, hosts[1])
            job.release(walk_until_back(job, 7))
            for process in run, *pods:
                job.ends(process)
            assert not kubectl.objects("default")
    ends = [job.told(f"end-{rank}") for rank in range(3)]
    assert {(end["w"], end["steps"]) for end in ends} == {(ends[0]["w"], STEPS)}


@pytest.mark.parametrize("token", ["single-use", "reusable"])
def test_a_slurm_job_of_two_nodes_joins_again_after_each_end(workspace, program, token):
    assert not slurm_cluster.why_not()
    site = {"nodes": 2, "ranks": 2, "partition": "low", "token": token}
    job = Job.with_edge(workspace, {}, site, (3,))
    edge, nodes = workspace / "edge", ["n0", "n1"]
    cluster = slurm_cluster.Cluster(workspace / "slurm", nodes, {
        "low": (nodes, "PriorityTier=1 PreemptMode=CANCEL GraceTime=200"),
        "urgent": (nodes, "PriorityTier=9 PreemptMode=OFF")})

    def sbatch(*words):
        return cluster.command("sbatch", "--parsable", f"--chdir={workspace}", "--open-mode=append",
                               f"--output={job.output}", *words).stdout.strip()

    def ends():
        return [line.split()[1] for line in (edge / "state/slurm").read_text().splitlines()
                if not line.startswith("start")]

    try:
        run = job.run(f"worker.args.1={STEPS}")
        job.wait_for(job.takes_joins)
        script = harness.viaduct("slurm", "render", job.spec, *job.way_in()[1:]).stdout
        (workspace / "edge.sh").write_text(script)
        sbatch("--nodes=1", "--ntasks=1", workspace / "edge.sh")
        job.wait_for(lambda: "but this Slurm job has 1" in job.output.read_text())
        number = sbatch(workspace / "edge.sh")
        first = job.ranks_at(3, 3)
        assert places(first[1:]) == [(0, 2, 0, 1, 0, 2), (1, 2, 0, 1, 1, 2)]

        cluster.command("scancel", "--signal=KILL", f"{number}.0")
        job.told("at-3-2", not_by=first[2])
        assert "node 1 has ended, and starts again" in job.output.read_text()

        cluster.command("scancel", "--batch", "--signal=USR1", number)
        job.wait_for(lambda: len(ends()) == 1)
        held = walk_until_back(job, 3)
        sbatch("--partition=urgent", "--nodelist=n1", "--cpus-per-task=4", "--wrap=true")
        job.wait_for(lambda: len(ends()) == 2)
        job.release(walk_until_back(job, held))
        job.ends(run)
        job.wait_for(lambda: cluster.job(number)["JobState"] == "COMPLETED")
        assert ends()[:2] == ["time_limit", "preemption"]
    finally:
        cluster.stop()
    assert {job.told(f"end-{rank}")["steps"] for rank in range(3)} == {STEPS}


def test_a_site_rests_while_a_node_stays_away(workspace, program):
    job = Job.with_edge(workspace, {}, {"nodes": 2, "ranks": 2}, (3,))
    run = job.run()
    job.wait_for(job.takes_joins)
    nodes = [start_node(job, 0), start_node(job, 1)]
    first = job.ranks_at(3, 3)
    job.ends(start_node(job, 1), code=6)
    kill_node(nodes[1])
    job.output.write_text("")
    job.wait_for(lambda: "waiting for node 1" in job.output.read_text())
    assert not harness.processes(workspace / "edge", "agent")
    nodes[1] = start_node(job, 1, memory="new")
    job.release(3)
    job.told("end-2", not_by=first[2])
    for process in run, *nodes:
        job.ends(process)
    assert len({job.told(f"end-{rank}")["w"] for rank in range(3)}) == 1


@pytest.fixture
def memory():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        yield folder


@pytest.fixture
def task(workspace):
    """As SkyPilot reads it: the variables and the command."""
    venv = harness.ROOT / "build/venv-skypilot"
    if not (venv / "bin/sky").exists():
        subprocess.run([sys.executable, "-m", "venv", venv], check=True)
        subprocess.run([venv / "bin/pip", "install", "-q", "--no-compile", "skypilot==0.14.1"],
                       env={**os.environ, "PIP_CONSTRAINT": ""}, check=True)
    parsed = subprocess.run(
        ["unshare", "--net", venv / "bin/python", "-c", PARSE, TASK],
        env={"PATH": os.environ["PATH"], "HOME": str(workspace),
             "AWS_EC2_METADATA_DISABLED": "true",
             "SKYPILOT_DISABLE_USAGE_COLLECTION": "1", "SKYPILOT_DISABLE_LOCAL_API_SERVER": "1"},
        capture_output=True, text=True, check=False)
    assert parsed.returncode == 0, parsed.stderr
    count, envs, command, recovery = json.loads(parsed.stdout.splitlines()[-1])
    assert (count, recovery["recover_on_exit_codes"]) == (1, [143])
    assert recovery["max_restarts_on_errors"] == 0
    return envs, command


def test_the_command_of_skypilot_replaces_a_preempted_machine(workspace, program, task, memory):
    envs, command = task
    key = workspace / "key"
    subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    job = Job.with_edge(workspace, {}, {"token": "reusable"}, (3,))
    run = job.run(f"encryption.key={key}")
    job.wait_for(job.takes_joins)
    token = (job.dir / "state/tokens/edge.token").read_text().strip()

    def rent(disk):
        disk.mkdir()
        with job.output.open("a") as output:
            return subprocess.Popen(
                ["bash", "-c", command], cwd=disk, stdout=output, stderr=output,
                env=harness.environment(**envs, JOIN_TOKEN=token, RUN_KEY=key.read_text().strip(),
                                        SKYPILOT_NODE_RANK="0",
                                        VIADUCT_SHM_DIR=tempfile.mkdtemp(dir=memory),
                                        PATH=f"{program.parent}:{os.environ['PATH']}"))

    machine = rent(workspace / "first")
    assert "AGE-SECRET" not in json.dumps(job.ranks_at(3, 2))
    kill_node(machine)
    machine = rent(workspace / "second")
    job.release(3)
    for process in run, machine:
        job.ends(process)
    assert len(harness.events(job.dir, "replaced")) == 1
    assert job.told("end-0")["w"] == job.told("end-1")["w"]


def test_the_command_of_skypilot_makes_a_site_of_two_nodes(workspace, program, task, memory):
    count, envs, command = 2, {**task[0], "SITE_DIR": str(workspace / "edge")}, task[1]
    job = Job.with_edge(workspace, {}, {"nodes": count, "ranks": count}, (3,))
    run = job.run()
    job.wait_for(job.takes_joins)
    token = (job.dir / "state/tokens/edge.token").read_text().strip()
    with job.output.open("a") as output:
        nodes = [subprocess.Popen(
            ["bash", "-c", command], cwd=workspace, stdout=output, stderr=output,
            env=harness.environment(**envs, JOIN_TOKEN=token, SKYPILOT_NODE_RANK=str(node),
                                    VIADUCT_SHM_DIR=memory,
                                    PATH=f"{program.parent}:{os.environ['PATH']}"))
            for node in range(count)]
    ranks = job.ranks_at(3, 1 + count)
    assert [place[4] for place in places(ranks[1:])] == list(range(count))
    assert token.split()[4] not in json.dumps(ranks) + job.story()
    job.release(3)
    for process in run, *nodes:
        job.ends(process)
    job.check_result(1 + count)
