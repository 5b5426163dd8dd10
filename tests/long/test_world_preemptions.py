"""A stop, an eviction and Slurm's time limit cost no step, and leave the weights of torchrun.

The ranks are no forks, because their signals, ends and namespaces are the subject.
"""
import functools
import json
import tempfile

import harness
import net
import pytest
from cloud import pod_rig
from loop.test_own_launchers import cluster
from torchrun.runs import torchrun
from torchrun.test_stops_frameworks import DEEPSPEED, SCRIPT, Training, samples, weights

__all__ = ["cluster"]
VARIABLES = {"handler": {}, "trainer": {}, "zero2": DEEPSPEED, "fsdp": {}, "lightning": {}}
LIMIT, REQUEUE, CANCEL = "time limit", "preemption or other requeue", "cancelled"


@functools.cache
def undisturbed(kind):
    with tempfile.TemporaryDirectory() as folder:
        return torchrun(folder, 2, SCRIPT, kind, folder, **VARIABLES[kind])


class Preempted(Training):
    """A run of two ranks that is interrupted once at each of `holds`."""

    def __init__(self, folder, kind, holds, **more):
        super().__init__(folder, kind, holds, worker={"env": VARIABLES[kind]}, **more)
        self.holds = holds

    def story(self):
        paths = [*self.folder.glob("terminal"), *self.folder.glob("output"),
                 *sorted(self.folder.rglob("*.out"))]
        return "\n".join(f"--- {path}\n{path.read_text()[-3000:]}" for path in paths)

    def check(self, causes=()):
        found = "".join(path.read_text() for path in self.folder.rglob("log/worker-*.out"))
        wanted, report = undisturbed(self.kind), harness.report(self.dir)
        assert samples(found) == samples(wanted) and len(samples(found)) == 16, self.story()
        assert weights(found) == weights(wanted) != []
        assert (report["status"], report["steps"]) == ("completed", 16)
        assert [each["cause"].split(" (")[0] for each in report["restarts"]] == list(causes)
        assert len(self.notices("restarted")) == len(self.holds)
        for step, text in zip(self.holds, self.notices("restarted")):
            assert f", its save of step {step + 1}; it repeats no step" in text
        assert not self.kinds() & {"save_not_counted", "no_save_on_request", "epoch_begins_again"}


@pytest.mark.parametrize("kind", VARIABLES)
def test_a_stop_through_a_hub(workspace, kind):
    world = Preempted(workspace, kind, [2], hub=True)
    run, joins = world.start(), [world.join(site) for site in "ab"]
    world.at(2)
    assert world.viaduct("stop", world.dir).wait() == 0
    for process in run, *joins:
        world.ends(process, 0, "stopped")
    for process in world.start("--resume"), world.join("a"), world.join("b"):
        world.ends(process)
    world.check()


@pytest.mark.parametrize(("kind", "nodes"), [*((kind, 1) for kind in VARIABLES), ("handler", 2)])
def test_each_pod_is_evicted(workspace, tools, kind, nodes):
    """Rank 0 is in a pod. Rank 1 is in a second pod, or at a joined site."""
    tools("kubernetes")
    assert not net.reason_not()
    for name in "cluster", "volume":
        (workspace / name).mkdir()
    pod = {"image": "train", "volume": "data", "mount": str(workspace / "volume")}
    joined = [{"name": "b", "via": "join"}] if nodes == 1 else []
    world = Preempted(workspace, kind, [10, 13][:nodes], hub=True, sites=[
        {"name": "hub", "ranks": 0, "door": "10.78.0.1:7443"},
        {"name": "a", "via": "kubernetes", "nodes": nodes, "ranks": nodes, "kubernetes": pod},
        *joined])
    with net.Switch(3) as switch:
        hub, *hosts = (net.inside(name) for name, _ in switch.hosts)
        with pod_rig.cluster(workspace / "cluster", hub) as kubectl:
            run = world.start(before=hub, **kubectl.env)
            world.wait_for(lambda: "site a: submitted" in world.terminal())
            objects = kubectl.objects("default")
            pods = [pod_rig.start_pod(objects, i, workspace, hosts[i]) for i in range(nodes)]
            joins = [world.join(site["name"], before=hosts[1]) for site in joined]
            for i, step in enumerate(world.holds):
                world.at(step)
                pods[i].terminate()
                assert pods[i].wait(world.patience_s) == 143, world.story()
                pods[i] = pod_rig.start_pod(objects, i, workspace, hosts[i])
            for process in run, *pods, *joins:
                world.ends(process)
    world.check()


@pytest.mark.parametrize("kind", VARIABLES)
def test_slurm_ends_the_job(workspace, cluster, kind):
    causes = [LIMIT, REQUEUE, CANCEL] if kind in ("handler", "trainer") else [LIMIT]
    world = Preempted(workspace, kind, [2, 7, 12][:len(causes)], sites=[
        {"name": "a", "via": "slurm", "nodes": 2, "ranks": 2, "threads": 1, "time": "60m",
         "slurm": {"drain": "10m"}}])

    def slurm(*words):
        result = cluster.command(*words)
        assert result.returncode == 0, result.stderr
        return result.stdout

    def submit():
        answer = slurm(harness.PROGRAM, "submit", world.spec, "--dir", world.dir, "--json")
        return str(json.loads(answer)["jobs"][0]["id"])

    def becomes(state):
        harness.wait_for(lambda: cluster.job(number).get("JobState") == state, world.patience_s,
                         every=1, story=world.story)

    number = submit()
    for step, cause in zip(world.holds, causes):
        world.at(step)
        if cause == LIMIT:
            # Slurm itself warns of the nearer limit. The next start waits until that is undone.
            slurm("scontrol", "update", "PartitionName=all", "State=DOWN")
            slurm("scontrol", "update", f"JobId={number}", "TimeLimit=10")
            becomes("PENDING")
            slurm("scontrol", "update", f"JobId={number}", "TimeLimit=60")
            slurm("scontrol", "update", "PartitionName=all", "State=UP")
        elif cause == REQUEUE:
            slurm("scontrol", "requeue", number)
        else:
            slurm("scancel", number)
            becomes("CANCELLED")
            number = submit()
    becomes("COMPLETED")
    world.check(causes)
