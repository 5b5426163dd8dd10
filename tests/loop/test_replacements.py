"""`token: reusable` with a hub: machines with empty disks follow each other as one site."""
import contextlib
import json
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import harness
import pytest
from residency_runs import Sites
from second_runs import Pruned
from takeover_runs import Lost, kill_all, processes_of
from test_following import EVERY, Job

pytestmark = pytest.mark.usefixtures("forked", "memory")
NEEDED = "waits for its earlier machine"


@pytest.fixture
def memory(workspace: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        (workspace / "shm").symlink_to(folder)
        yield


class Rented(Lost):
    """A machine has a folder and shared memory of its own, and the token of the first start."""

    def __init__(self, folder: Path, **given: Any) -> None:
        super().__init__(folder, **given)
        spec = json.loads(self.spec.read_text())
        for site in spec["sites"][1:]:
            site["token"] = "reusable"
        self.spec.write_text(json.dumps(spec))

    def rent(self, machine: str, *words: str) -> subprocess.Popen:
        """machine: SITE-NUMBER."""
        token = self.folder / f"{machine.split('-')[0]}.token"
        if not token.exists():
            shutil.copy(self.dir / "state/tokens" / token.name, token)
        memory = (self.folder / "shm" / machine).resolve()
        memory.mkdir(exist_ok=True)
        return self.start("join", "--managed", "--token", token, "--dir", self.folder / machine,
                          *words, before=("env", f"VIADUCT_SHM_DIR={memory}"))

    def says(self, text: str) -> None:
        self.wait_for(lambda: text in self.output.read_text())

    def preempt(self, machine: str) -> None:
        kill_all(self.folder / machine)
        shutil.rmtree(self.folder / machine)

    @contextlib.contextmanager
    def frozen(self, machine: str, step: int) -> Iterator[None]:
        pids = [self.at(step, machine.split("-")[0]), *processes_of(self.folder / machine)]
        for number in signal.SIGSTOP, signal.SIGCONT:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, number)
            if number == signal.SIGSTOP:
                yield


def test_a_silent_machine_is_replaced_and_ends_when_it_wakes_up(workspace: Path) -> None:
    job = Rented(workspace, holds=(4, 8), checkpoint={"every": "2 steps"})
    run, cluster, old = job.run(), job.rent("cluster-1"), job.rent("cloud-1")
    job.at(4, "cluster")
    with job.frozen("cloud-1", 4):
        new = [job.rent("cloud-2"), job.rent("cloud-3")]
        job.wait_for(lambda: harness.events(job.dir, "replaced"))
        job.release(4)
    job.ends(old, code=5)
    job.says("another machine has replaced this one as site cloud")
    job.at(8, "cloud")
    job.release(8)
    for process in run, cluster, *new:
        job.ends(process)
    job.says("does not need this machine")
    assert "scheduler too" not in job.output.read_text()
    job.check_result()
    assert len(harness.events(job.dir, "replaced")) == 1
    assert not [kind for kind in ("site needed", "given up", "steps lost", "revoked")
                if harness.events(job.dir, kind)]


def test_the_last_holder_stays_and_its_token_outlives_a_resume(workspace: Path) -> None:
    job = Rented(workspace, holds=(4, 8), names=("cloud",))
    run, old = job.run(), job.rent("cloud-1")
    with job.frozen("cloud-1", 4):
        new = job.rent("cloud-2")
        job.says(NEEDED)
        job.says("never replaces it without your decision")
        job.says("--site cloud --give-up` at the hub")
    job.release(4)
    job.at(8, "cloud")
    assert harness.viaduct("stop", job.dir).returncode == 0
    for process in run, old, new:
        job.ends(process)

    job.output.write_text("")
    job.release(8)
    run, new = job.run("--resume", "worker.args.1=14"), job.rent("cloud-2")
    job.says(NEEDED)
    for process in job.rent("cloud-1"), run, new:
        job.ends(process)
    job.check_result(14)
    assert not harness.events(job.dir, "replaced")


@pytest.mark.full
def test_the_only_site_goes_on_from_an_encrypted_store(
        workspace: Path, tools: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    tools("store")
    monkeypatch.setenv("RCLONE_CONFIG", os.devnull)
    monkeypatch.setenv("RCLONE_CONFIG_DISK_TYPE", "local")
    key = workspace / "key"
    subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    job = Rented(workspace, holds=(7,), names=("cloud",), sync={"between": {"wait": "5s"}},
                 coordinator={"door": "hub", "start_seconds": 40}, encryption={"key": str(key)},
                 export=None,
                 checkpoint={"every": "4 steps", "to": [f"rclone://disk/{workspace}/store"]})
    run, old = job.run(), job.rent("cloud-1", f"encryption.key={key}")
    job.at(7, "cloud")
    (workspace / "cloud-1/state/uploads-end").touch()   # a low priority starves on a busy machine
    job.wait_for(lambda: list(workspace.glob("store/*/*/step-*4-*/verified")))
    job.preempt("cloud-1")
    old.wait()
    (job.gates / "hold-2").touch()      # a start from step 0 would hang
    job.release(7)
    for process in job.rent("cloud-2", f"encryption.key={key}"), run:
        job.ends(process)
    (notice,) = job.notices("given_up")
    assert "checkpoint has step 4" in notice
    report = harness.report(job.dir)
    assert (report["status"], report["steps"]) == ("completed", 12)
    assert (report["ledger"]["missing"], report["ledger"]["duplicated"]) == (0, 0)


@pytest.mark.full
def test_a_hub_that_took_over_admits_replacements(workspace: Path) -> None:
    job = Rented(workspace, holds=(4, 8))
    run, cluster, old = job.run(), job.join("cluster"), job.rent("cloud-1")
    job.at(4, "cluster")
    job.at(4, "cloud")
    job.lose_hub(run)
    job.preempt("cloud-1")
    old.wait()
    hub = job.take_over("cluster")
    job.wait_for(lambda: job.is_accepted("cluster"))
    job.says("give FILE to the site's scheduler too")
    job.ends(job.rent("cloud-2", job.door), code=5)     # a token of the earlier hub
    (workspace / "cloud.token").unlink()
    new = job.rent("cloud-2")
    job.says(NEEDED)
    assert harness.viaduct("drain", job.dir, "--site", "cloud", "--give-up").returncode == 0
    job.wait_for((workspace / "cloud-2/state/agent-cloud.accepted").exists)
    job.enters("cloud")
    job.release(4)
    job.at(8, "cloud")
    job.release(8)
    for process in hub, cluster, new:
        job.ends(process)
    job.check_result()


@pytest.mark.full
def test_a_new_machine_continues_a_restricted_source(workspace: Path) -> None:
    sites = Sites(workspace, {"cloud": 1, "clinic": 1}, 8, holds=[3])
    cloud, old = sites.begin("cloud", "sites.1.token=reusable"), sites.begin("clinic")
    sites.at(3, "clinic")
    old.terminate()
    sites.ends(old)
    shutil.rmtree(workspace / "clinic")
    sites.release(3)
    for process in sites.begin("clinic"), cloud:
        sites.ends(process)
    assert sites.check_counted_once()[0]["batches_without"] == 0
    assert harness.events(sites.dir, "replaced") and not sites.marked_at("cloud")


@pytest.mark.full
def test_a_machine_ends_with_its_run_although_its_agent_has_just_died(workspace: Path) -> None:
    job = Rented(workspace, holds=(4,), names=("cloud",))
    run, machine = job.run(), job.rent("cloud-1")
    job.at(4, "cloud")
    (agent, _), = harness.processes(workspace / "cloud-1", "agent")
    os.kill(agent, signal.SIGKILL)
    assert harness.viaduct("stop", job.dir).returncode == 0
    for process in run, machine:
        job.ends(process)


@pytest.mark.full
def test_a_new_machine_follows_local_steps(workspace: Path) -> None:
    job = Job(workspace)
    run, old, cloud = job.run("sites.1.token=reusable"), job.join("cluster"), job.join("cloud")
    job.trains("cloud", 2, steps=2 * EVERY)
    kill_all(workspace / "cluster")
    old.wait()
    for path in job.seals("cluster"):
        path.unlink()
    new = job.join("cluster", folder="empty")
    job.trains("cluster", 2, steps=2)
    job.finish(run, new, cloud)
    job.check_entry("cluster", "cloud")
    assert harness.events(job.dir, "replaced") and not job.notices("given_up")


@pytest.mark.parametrize("encrypts", [False, pytest.param(True, marks=pytest.mark.full)])
def test_the_first_token_admits_a_new_machine_to_the_recovery_run(
        workspace: Path, encrypts: bool) -> None:
    keys = [f"encryption.key={workspace / 'key'}"] * encrypts
    if encrypts:
        subprocess.run(["age-keygen", "-o", workspace / "key"], check=True, capture_output=True)
    job, token = Pruned.with_edge(workspace, {}, {"token": "reusable"}, ()), workspace / "secret"
    run = job.run(*keys)
    job.wait_for(job.takes_joins)
    token.write_text(json.dumps((job.dir / "state/tokens/edge.token").read_text()))
    join = "join", "--managed", "--token", token, *keys, "--dir"
    old = job.start(*join, workspace / "old")
    job.held(2, run)
    assert "fetching the teacher" not in job.story()
    old.send_signal(signal.SIGSTOP)
    for folder in "old/recovery", "old":
        kill_all(workspace / folder)
    old.wait()
    shutil.rmtree(workspace / "old")
    new = job.start(*join, workspace / "new")
    job.wait_for(lambda: "fetching the teacher" in job.story() or new.poll() is not None)
    job.let_go()
    for process in new, run:
        job.ends(process)
    report = harness.report(job.second)
    assert (report["status"], report["batch"]) == ("completed", 16)
    assert harness.events(job.second, "replaced"), job.story()
    assert list(workspace.glob("new/recovery/ckpt/edge/step-*"))
