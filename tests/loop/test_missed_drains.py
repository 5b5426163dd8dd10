"""`viaduct drain` for a machine that is cut off from the run."""
import json
import os
import signal
import subprocess
import tempfile
from pathlib import Path

import harness
import pytest
from hub_runs import Forwarder, Hub

pytestmark = pytest.mark.usefixtures("forked")
DRAINED = "has left the run, because it was drained"


class Cable(Forwarder):
    def __init__(self, job: Hub) -> None:
        super().__init__()
        self.job, self.target = job, job.door

    def drain_while_cut(self) -> None:
        def is_away() -> bool:
            status = json.loads(harness.viaduct("status", self.job.dir, "--json").stdout)
            return not status["sites"][-1]["up"]

        self.is_cut = True
        self.job.wait_for(lambda: harness.events(self.job.dir, "lost") and is_away())
        drain = harness.viaduct("drain", self.job.dir, "--site", "cloud")
        assert drain.returncode == 0, drain.stderr
        self.said = drain.stderr

    def comes_back_and_leaves(self, *nodes: subprocess.Popen) -> None:
        self.is_cut = False
        for node in nodes:
            self.job.ends(node)
        assert DRAINED in self.job.output.read_text()
        assert "site cloud is away" in self.said and "it leaves" in self.said


def two_sites(workspace: Path, has_hub: bool, **cloud: int) -> tuple[Hub, list[subprocess.Popen]]:
    job = Hub(workspace, holds=(4, 8))
    spec = json.loads(job.spec.read_text())
    spec["sites"][2].update(cloud)
    if not has_hub:
        spec["sites"][:2] = [{"name": "cluster", "door": job.door}]
        spec["coordinator"]["door"] = "cluster"
    job.spec.write_text(json.dumps(spec))
    return job, [job.run(), job.join("cluster")] if has_hub else [job.run()]


def kill_coordinator(job: Hub) -> None:
    (coordinator, _), = harness.processes(job.dir, "coordinator")
    os.kill(coordinator, signal.SIGKILL)


def finish(job: Hub, *processes: subprocess.Popen) -> None:
    job.release(8)
    for process in processes:
        job.ends(process)
    report = harness.report(job.dir)
    assert (report["status"], report["steps"]) == ("completed", 12)


@pytest.mark.parametrize("has_hub", [False, pytest.param(True, marks=pytest.mark.full)])
def test_the_drain_outlives_the_coordinator_and_spares_the_next_join(
        workspace: Path, has_hub: bool) -> None:
    job, others = two_sites(workspace, has_hub)
    with Cable(job) as cable:
        cloud = job.join("cloud", cable.address)
        job.at(4, "cloud")
        cable.drain_while_cut()
        job.release(4)
        job.at(8, "cluster")
        kill_coordinator(job)
        cable.comes_back_and_leaves(cloud)
    cloud = job.join("cloud")
    job.enters("cloud")
    finish(job, cloud, *others)
    assert job.output.read_text().count(DRAINED) == 1


@pytest.mark.full
def test_the_drained_machine_leaves_and_its_replacement_stays(workspace: Path) -> None:
    job, others = two_sites(workspace, True)
    with Cable(job) as cable:
        old = job.join("cloud", cable.address)
        job.at(4, "cloud")
        cable.drain_while_cut()
        token = harness.viaduct("token", job.dir, "--site", "cloud").stdout.strip()
        with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
            new = job.start("join", "--token", token, "--dir", workspace / "new",
                            before=("env", f"VIADUCT_SHM_DIR={memory}"))
            job.wait_for((workspace / "new/state/agent-cloud.accepted").exists)
            job.enters("cloud")
            cable.comes_back_and_leaves(old)
            job.release(4)
            job.at(8, "cloud")
            finish(job, new, *others)
    assert job.output.read_text().count(DRAINED) == 1


@pytest.mark.full
def test_all_nodes_leave(workspace: Path) -> None:
    job, others = two_sites(workspace, True, nodes=2, ranks=2)
    with Cable(job) as cable:
        nodes = [job.join("cloud", cable.address, "--node", node) for node in "01"]
        job.at(4, "cloud")
        cable.drain_while_cut()
        job.release(4)
        job.at(8, "cluster")
        cable.comes_back_and_leaves(*nodes)
    finish(job, *others)


def test_the_last_site_of_a_hub_saves_when_it_is_back(workspace: Path) -> None:
    job = Hub(workspace, holds=(8,), names=("cloud",))
    run = job.run()
    with Cable(job) as cable:
        cloud = job.join("cloud", cable.address)
        job.at(8, "cloud")
        job.wait_for(lambda: harness.step_of(job.dir) == 7)
        cable.drain_while_cut()
        job.wait_for(lambda: harness.events(job.dir, "dead"))
        kill_coordinator(job)
        cable.comes_back_and_leaves(cloud)
    assert [path.name for path in workspace.glob("cloud/ckpt/*/step-*")] == ["step-00000007"]
    finish(job, job.join("cloud"), run)
    job.check_result()
    assert not harness.events(job.dir, "not saved")


@pytest.mark.full
def test_a_drained_site_first_hands_over_a_checkpoint_that_the_run_awaits(workspace: Path) -> None:
    job = Hub(workspace, holds=(5, 8), checkpoint={"every": 2}, sync={"between": {"wait": "1s"}})
    run = job.run()
    with Cable(job) as cable:
        cloud = job.join("cloud", cable.address)
        job.at(5, "cloud")
        job.wait_for(lambda: any(e["step"] == 4 for e in harness.events(job.dir, "checkpoint")))
        cable.drain_while_cut()
        cluster = job.join("cluster")
        job.wait_for(lambda: job.notices("site_needed"))
        job.release(5)
        joins = len(harness.events(job.dir, "site joined"))
        cable.is_cut = False
        job.wait_for(lambda: len(harness.events(job.dir, "site joined")) > joins)
        kill_coordinator(job)
        cable.comes_back_and_leaves(cloud)
    finish(job, cluster, run)
    job.check_result()


@pytest.mark.full
def test_a_resume_does_not_repeat_a_drain(workspace: Path) -> None:
    job, (run,) = two_sites(workspace, False)
    cloud = job.join("cloud")
    job.at(4, "cloud")
    job.ends(job.start("drain", job.dir, "--site", "cloud"))
    job.ends(cloud)
    job.ends(job.start("stop", job.dir))
    job.ends(run)
    job.release(4)
    run = job.start("run", job.spec, "--dir", job.dir, "--resume", "sync.between.wait=forever")
    with pytest.raises(subprocess.TimeoutExpired):
        run.wait(15)        # a coordinator recalls drains after 5 s
    assert harness.step_of(job.dir) <= 4, "the run has not waited for the site"
    finish(job, job.join("cloud"), run)


@pytest.mark.full
@pytest.mark.parametrize("has_hub", [False, True])
def test_the_drain_outlives_a_stop(workspace: Path, has_hub: bool) -> None:
    job, others = two_sites(workspace, has_hub)
    with Cable(job) as cable:
        cloud = job.join("cloud", cable.address)
        job.at(4, "cloud")
        cable.drain_while_cut()
        job.release(4)
        job.at(8, "cluster")
        for process in job.start("stop", job.dir), *others:
            job.ends(process)
        others = [job.run("--resume"), *([job.join("cluster")] if has_hub else [])]
        cable.comes_back_and_leaves(cloud)
    finish(job, *others)


@pytest.mark.full
def test_the_next_coordinator_does_not_wait_for_a_drained_site(workspace: Path) -> None:
    job, (run, cluster) = two_sites(workspace, True)
    with Cable(job) as cable:
        job.join("cloud", cable.address)
        job.at(4, "cloud")
        job.ends(job.start("drain", job.dir, "--site", "cluster"))
        job.ends(cluster)
        job.release(4)
        job.at(8, "cloud")
        cable.drain_while_cut()
        harness.kill_all(workspace / "cloud")
    kill_coordinator(job)
    finish(job, job.join("cluster"), run)
    job.check_result()
