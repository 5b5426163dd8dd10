"""Runs with a hub. tests/long/test_hub_faults.py has kills, resumes and lost disks."""
import contextlib
import os
import signal
import subprocess
from pathlib import Path

import harness
import own_runs
import pytest
from hub_runs import Forwarder, Hub
from takeover_runs import kill_all, processes_of


@pytest.fixture(autouse=True)
def without_spare(monkeypatch):
    """Each agent's spare process would import PyTorch once more."""
    monkeypatch.setenv("VIADUCT_SPARE", "off")


@pytest.mark.parametrize("leaving", [
    "cloud", pytest.param("cloud cluster", marks=pytest.mark.full)])
def test_no_step_lacks_a_site_that_has_got_a_signal(workspace, forked, leaving):
    job = Hub(workspace, holds=(5,), checkpoint={"every": 2})
    run, sites = job.run(), {name: job.join(name) for name in ("cluster", "cloud")}
    for name in sites:
        job.at(5, name)
    for name in leaving.split():
        sites[name].send_signal(signal.SIGTERM)
        job.ends(sites[name])
    job.release(5)
    for name in leaving.split():
        sites[name] = job.join(name)
    for process in run, *sites.values():
        job.ends(process)
    job.check_result()
    assert harness.report(job.dir)["samples"] == 12 * 4
    assert not job.notices("lane_lost") + job.notices("global_batch_changed")


def test_both_sites_leave_and_no_step_is_lost(workspace, forked):
    job = Hub(workspace, holds=(3, 7))
    run = job.run()
    # One typed address needs the coordinator's name at the gateway, which the token has.
    cluster, cloud = job.join("cluster", job.door), job.join("cloud")
    job.at(3, "cluster")
    job.at(3, "cloud")
    assert harness.viaduct("drain", job.dir, "--site", "cluster").returncode == 0
    job.ends(cluster)
    job.release(3)
    job.at(7, "cloud")
    assert harness.viaduct("drain", job.dir, "--site", "cloud").returncode == 0
    job.ends(cloud)
    assert [path.name for path in workspace.glob("*/ckpt/*/step-*")] == ["step-00000006"]
    job.release(7)

    # Alone, the cluster would begin at step 1.
    cluster = job.start("join", job.door, "--site", "cluster", "--token", workspace / "gone.token",
                        "--dir", workspace / "cluster")
    needed = job.wait_for(lambda: job.notices("site_needed"))
    assert "site cloud: the run waits for its checkpoint of step 6" in needed[0]
    cloud = job.join("cloud")
    for process in (run, cluster, cloud):
        job.ends(process)
    job.check_result()
    assert not harness.events(job.dir, "went back")


@pytest.mark.parametrize("between", [{}, pytest.param(
    {"mode": "local", "every": 2, "growth": 0, "outer": {"lr": 1, "momentum": 0}},
    marks=pytest.mark.full)], ids=["sync", "local"])
def test_sites_that_leave_together_go_on_from_the_save_of_the_last(workspace, forked, between):
    """The cluster took part in that step, but has only the checkpoint before it."""
    job = Hub(workspace, holds=(7,), checkpoint={"every": 4},
              sync={"between": {"wait": "forever", **between}})
    run, sites = job.run(), {name: job.join(name) for name in ("cluster", "cloud")}
    for name in sites:
        job.at(7, name)
        job.wait_for((workspace / name / "ckpt" / name / "step-00000004").exists)
    for name, process in sites.items():
        assert harness.viaduct("drain", job.dir, "--site", name).returncode == 0
        job.ends(process)
        (job.gates / f"at-7-{name}").unlink()
    (job.gates / "hold-7").rename(job.gates / "hold-5")
    cluster = job.join("cluster")
    job.wait_for(lambda: job.notices("site_needed"))
    cloud = job.join("cloud")
    job.wait_for(lambda: run.poll() is not None or [*job.gates.glob("at-5-*")])
    assert not [*job.gates.glob("at-5-*")], "a saved step is repeated"
    for process in (run, cluster, cloud):
        job.ends(process)
    job.check_result(halved=(4, 6) if between else (0, 0))
    assert not [*workspace.glob("*/state/drained-*")]


@pytest.mark.parametrize("has_seals", [True, False])
def test_a_resume_after_a_kill_says_whether_it_repeats_steps(workspace, forked, has_seals):
    job = Hub(workspace, holds=(7,), names=["cloud"])
    run, cloud = job.run(), job.join("cloud")
    job.at(7, "cloud")
    job.wait_for(lambda: harness.step_of(job.dir) >= 5)
    for folder, process in ((job.dir, run), (workspace / "cloud", cloud)):
        kill_all(folder)
        process.wait()
    harness.viaduct("status", job.dir)      # any command removes the memory that nobody protects
    for path in () if has_seals else job.seals("cloud"):
        path.unlink()
    job.release(7)
    for process in job.run("--resume"), job.join("cloud"):
        job.ends(process)
    job.check_result()
    assert len(harness.events(job.dir, "went back")) == (0 if has_seals else 1)


def test_a_site_changes_over_to_another_address(workspace, monkeypatch):
    monkeypatch.setenv("GO", str(workspace / "go"))
    closed = f"127.0.0.1:{harness.free_ports(1)[0]}"
    with Forwarder() as first, Forwarder() as second:
        job = Hub(workspace, names=["cloud"], hub={"door_address": closed}, export=None,
                  coordinator={"door": "hub", "other_addresses": [first.address, second.address]},
                  worker={"program": str(own_runs.HERE / "counting_script.py"),
                          "args": [12, "hold=7"]})
        first.target = second.target = job.door
        run = job.run()
        cloud = job.join("cloud")
        job.wait_for(lambda: harness.step_of(job.dir) == 6)
        first.close()
        (workspace / "go").touch()
        job.ends(run)
        job.ends(cloud)
    assert harness.report(job.dir)["steps"] == 12
    assert second.address in (workspace / "cloud/state/coordinator.addr").read_text()
    assert harness.viaduct("ckpt", "verify", job.dir / "ckpt/hub/step-00000012").returncode == 0


def test_a_new_token_brings_the_new_spec_and_keeps_the_checkpoints(workspace, monkeypatch):
    monkeypatch.setenv("GO", str(workspace / "never"))
    job = Hub(workspace, names=["cloud"], export=None, sync={"between": {"mode": "local"}},
              worker={"program": str(own_runs.HERE / "counting_script.py"), "args": [12, "hold=7"]})
    run, cloud = job.run(), job.join("cloud")
    job.wait_for(lambda: harness.step_of(job.dir) == 6)
    token = workspace / "old.token"
    token.write_bytes((job.dir / "state/tokens/cloud.token").read_bytes())
    harness.viaduct("stop", job.dir)
    job.ends(run)
    job.ends(cloud)

    run = job.run("--resume", "worker.args=[10]")
    job.wait_for(lambda: "state/tokens: cloud.token" in harness.viaduct("status", job.dir).stdout)
    job.ends(job.start("join", "--token", token, "--dir", workspace / "cloud"), code=3)
    assert "site cloud has the spec from before the resume" in job.output.read_text()
    job.ends(job.join("cloud"))
    job.ends(run)
    assert harness.report(job.dir)["steps"] == 10
    assert not harness.events(job.dir, "went back")


def test_a_resume_ignores_how_the_ranks_of_the_stopped_run_ended(workspace, monkeypatch):
    monkeypatch.setenv("GO", str(workspace / "go"))
    job = Hub(workspace, names=["cloud"], export=None,
              worker={"program": str(own_runs.HERE / "counting_script.py"), "args": [12, "hold=7"]})
    run = job.run()
    cloud = job.start("run", job.spec, "--site", "cloud", "--coordinator", job.door, "--token",
                      job.dir / "state/tokens/cloud.token", "--dir", workspace / "cloud")
    job.wait_for(lambda: harness.step_of(job.dir) == 6)
    token = workspace / "old.token"
    token.write_bytes((job.dir / "state/tokens/cloud.token").read_bytes())
    harness.viaduct("stop", job.dir)
    job.ends(run)
    job.ends(cloud)
    (workspace / "go").touch()
    (workspace / "cloud/state/agent-cloud.children").write_text("dead 3 1 0 1 1 0 ValueError: x\n")
    run = job.run("--resume")
    job.ends(job.start("join", "--token", token, "--dir", workspace / "cloud"))
    job.ends(run)
    assert harness.report(job.dir)["steps"] == 12


def test_a_site_that_trains_an_earlier_script_is_named(workspace, forked):
    script, text = workspace / "train.py", (own_runs.HERE / "hub_job.py").read_text()
    script.write_text(text)
    job = Hub(workspace, holds=(7,), names=["cloud"],
              worker={"program": str(script), "args": [str(workspace / "gates"), 12]})
    run, cloud = job.run(), job.join("cloud")
    job.wait_for(lambda: harness.step_of(job.dir) >= 6)
    assert not job.notices("script_outdated")
    script.write_text(text.replace("0.125", "0.25"))
    (told,) = job.wait_for(lambda: job.notices("script_outdated"))
    assert "site cloud" in told and "train.py" in told and "viaduct join --token" in told
    token = workspace / "old.token"
    token.write_bytes((job.dir / "state/tokens/cloud.token").read_bytes())
    harness.viaduct("stop", job.dir)
    job.ends(run)
    job.ends(cloud)
    job.release(7)
    run = job.run("--resume")
    job.ends(job.start("join", "--token", token, "--dir", workspace / "cloud"))
    job.ends(run)
    assert len(job.notices("script_outdated")) == 2
    warning, card = "another version of train.py", job.dir / "export/card/model-card.md"
    assert warning in harness.viaduct("status", job.dir).stdout and warning in card.read_text()
    script.write_text(text)
    assert harness.viaduct("export", job.dir).returncode == 0
    assert "warning" not in harness.report(job.dir)["export"] and warning not in card.read_text()


def test_a_stop_ends_an_agent_that_has_not_joined(workspace):
    job = Hub(workspace)
    run = job.start("run", job.spec, "--dir", job.dir,
                    before=("env", "VIADUCT_FAILPOINT=agent-start:stop"))
    job.wait_for(lambda: list(job.dir.glob("state/failpoint-*")) and
                 (job.dir / "state/coordinator.addr").exists())
    stop = job.start("stop", job.dir)
    job.wait_for(lambda: harness.events(job.dir, "stopped"))
    for pid in processes_of(job.dir):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    job.ends(run)
    job.ends(stop)
    assert "no connection to the coordinator" not in (job.dir / "log/agent-hub.jsonl").read_text()


class Reading(Hub):
    """The sites compare the files that they read. Each has its own working folder."""

    def __init__(self, folder: Path, other: str, local: tuple[str, ...] = (), **top: object):
        """other: the file that differs at the cloud."""
        super().__init__(folder, export=None, worker={
            "program": str(Path(__file__).with_name("reads_job.py")),
            "args": [str(folder / "gates")], "local": list(local)}, **top)
        for site in "cluster", "cloud":
            (folder / f"work-{site}/data").mkdir(parents=True)
            for name in "first", "late", "unread":
                self.write(site, name, 1 + (site == "cloud" and name in (other, "unread")))

    def write(self, site: str, name: str, value: int) -> None:
        (self.folder / f"work-{site}/data/{name}.txt").write_text(str(value))

    def enter(self, site: str) -> subprocess.Popen:
        return self.join(site, f"worker.folder={self.folder}/work-{site}")


def test_other_data_stop_the_run_before_its_first_step(workspace: Path) -> None:
    job = Reading(workspace, "first")
    run, *sites = job.run(), job.enter("cluster"), job.enter("cloud")
    job.ends(run, 3)
    for site in sites:
        site.wait(harness.TIMEOUT_S)
    (text,) = job.notices("files_differ")
    assert "data/first.txt differs" in text and "`local: [data/first.txt]`" in text
    assert not harness.step_of(job.dir)


@pytest.mark.parametrize("other", ["first", "late"])
def test_a_site_that_returns_with_other_data(workspace: Path, other: str) -> None:
    job = Reading(workspace, "", holds=(2,))
    run, cluster, cloud = job.run(), job.enter("cluster"), job.enter("cloud")
    for site in "cluster", "cloud":
        job.at(2, site)
    cloud.send_signal(signal.SIGTERM)
    job.ends(cloud)
    job.release(2)
    job.write("cloud", other, 2)
    assert job.enter("cloud").wait(harness.TIMEOUT_S)
    assert f"data/{other}.txt differs" in job.notices("files_differ")[0]
    if other == "late":     # the cluster's weights have steps of the cloud
        job.ends(run, 3)
        cluster.wait(harness.TIMEOUT_S)
        return
    assert run.poll() is None and harness.step_of(job.dir) <= 2
    job.write("cloud", other, 1)
    for process in job.enter("cloud"), cluster, run:
        job.ends(process)
    assert harness.report(job.dir)["status"] == "completed"


@pytest.mark.full
def test_outputs_and_named_files_stop_nothing_after_a_kill(
        workspace: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("VIADUCT_SPARE")
    job = Reading(workspace, "late", ("data/late.txt",), holds=(2,))
    processes = job.run(), job.enter("cluster"), job.enter("cloud")
    job.at(2, "cluster")
    os.kill(job.at(2, "cloud"), signal.SIGKILL)
    job.release(2)
    for process in processes:
        job.ends(process)
    assert harness.report(job.dir)["status"] == "completed"
    assert not job.notices("files_differ") + job.notices("files_may_differ")
    assert "not compared" not in "".join(map(Path.read_text, workspace.glob("*/log/worker*.out")))


@pytest.mark.full
def test_a_late_read_after_a_restart_withholds_the_end(workspace: Path) -> None:
    job = Reading(workspace, "late", holds=(2,))
    run, *sites = job.run(), job.enter("cluster"), job.enter("cloud")
    job.at(2, "cloud")
    os.kill(job.at(2, "cluster"), signal.SIGKILL)
    job.release(2)
    job.ends(run, 3)
    for site in sites:
        site.wait(harness.TIMEOUT_S)
    assert "data/late.txt differs" in job.notices("files_differ")[0]
