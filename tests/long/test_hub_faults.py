"""Runs with a hub under kills, stops and lost disks, and the other commands with such a spec."""
import json
import os
import shutil
import signal
import sys

import harness
import pytest

sys.path.append(str(harness.ROOT / "tests/loop"))
from hub_runs import STEPS, Hub
from second_runs import STEPS as RECOVERY_STEPS


@pytest.fixture(autouse=True)
def without_spare(monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")


def kill_site(job, site, joined, rank):
    joined.kill()
    joined.wait()
    harness.kill_all(job.folder / site)
    os.kill(rank, signal.SIGKILL)
    for path in job.seals(site):
        path.unlink()


def test_the_other_site_trains_on_and_a_stopped_run_resumes(workspace):
    job = Hub(workspace, holds=(3, 7))
    run = job.run()
    cluster, cloud = job.join("cluster"), job.join("cloud")
    job.at(3, "cluster")
    job.at(3, "cloud")
    harness.viaduct("stop", job.dir)
    for process in (run, cluster, cloud):
        job.ends(process)
    assert "step 2, verified at cluster, cloud" in job.output.read_text()
    assert "continues from the checkpoints of its sites" in job.output.read_text()
    job.ends(job.start("run", job.spec, "--dir", job.dir, "--resume", "--from", 2), code=2)

    for path in job.gates.glob("at-*"):
        path.unlink()
    run = job.run("--resume", "sync.between.wait=1s")
    cluster, cloud = job.join("cluster"), job.join("cloud")
    job.at(3, "cluster")
    kill_site(job, "cloud", cloud, job.at(3, "cloud"))
    job.release(3)
    job.at(7, "cluster")
    for pid, _ in harness.processes(job.dir, "coordinator"):
        os.kill(pid, signal.SIGKILL)
    job.release(7)
    job.ends(run)
    job.ends(cluster)
    job.check_result()
    assert job.notices("lane_lost")


@pytest.mark.parametrize("between", [
    {}, {"mode": "local", "every": 2, "outer": {"lr": 1, "momentum": 0}}], ids=["sync", "local"])
def test_another_site_repeats_a_last_step_that_was_never_saved(workspace, between):
    job = Hub(workspace, holds=(1, 10, "save"), checkpoint={"every": 7},
              coordinator={"door": "hub", "start_seconds": 40},
              sync={"between": {"wait": "1s", **between}})
    run, cluster, cloud = job.run(), job.join("cluster"), job.join("cloud")
    job.at(1, "cluster")
    job.enters("cloud")
    job.release(1)
    job.wait_for(lambda: (workspace / "cloud/ckpt/cloud/step-00000007").exists())
    kill_site(job, "cloud", cloud, job.at(10, "cloud"))
    job.release(10)
    kill_site(job, "cluster", cluster, job.at("save", "cluster"))
    job.release("save")
    cloud = job.join("cloud")
    job.ends(run)
    job.ends(cloud)
    job.check_result()
    assert job.notices("steps_lost")


def test_a_lost_site_is_given_up_only_on_request(workspace):
    job = Hub(workspace, holds=(5,), checkpoint={"every": 2}, sync={"between": {"wait": "1s"}})
    run, cloud = job.run(), job.join("cloud")
    rank = job.at(5, "cloud")
    job.wait_for(lambda: [each for each in harness.events(job.dir, "checkpoint")
                          if each["step"] == 4])
    kill_site(job, "cloud", cloud, rank)
    shutil.rmtree(workspace / "cloud")
    job.release(5)
    harness.viaduct("drain", job.dir, "--site", "cloud")
    cluster = job.join("cluster")
    job.wait_for(lambda: job.notices("site_needed"))
    assert "waiting for cloud" in harness.viaduct("status", job.dir).stdout
    assert harness.viaduct("drain", job.dir, "--site", "cloud", "--give-up").returncode == 0
    job.ends(run)
    job.ends(cluster)
    job.check_result()
    assert harness.events(job.dir, "went back")

    (job.dir / "log/decisions.db").unlink()
    job.ends(job.start("run", job.spec, "--dir", job.dir, "--resume",
                       f"worker.args.1={STEPS + 1}"), code=4)


def test_local_steps_and_a_recovery_run_with_its_export(workspace):
    job = Hub(workspace,
              worker={"program": str(harness.ROOT / "tests/loop/second_job.py"),
                      "args": [str(workspace / "gates")]},
              sync={"between": {"wait": "forever", "mode": "local", "every": 2, "codec": "int8"}},
              export={"to": ["onnx"], "prune": {"sparsity": 0.5},
                      "recover": {"steps": RECOVERY_STEPS}, "gate": {"max_total_drop": 0.9}})
    processes = [job.run(), job.join("cluster"), job.join("cloud")]
    for process in processes:
        job.ends(process)
    second = harness.report(job.dir / "recovery")
    assert (second["status"], second["steps"]) == ("completed", RECOVERY_STEPS), job.story()
    assert (job.dir / "recovery/export/float/model.onnx").exists()


def test_plan_counts_the_sites_that_join(workspace):
    job = Hub(workspace)
    result = harness.viaduct("plan", job.spec, "--json", timeout=600)
    assert result.returncode == 0, result.stderr
    assert json.loads(result.stdout)["batch"] == 4
