"""Each way into an own loop uses the store: the table in docs/design/storage.md."""
import contextlib
import glob
import json
import os
import re
import shutil
import signal
import subprocess

import harness
import own_runs
import pytest
from store.faults import flip, listed
from takeover_runs import Lost, kill_all

pytestmark = pytest.mark.usefixtures("forked", "remote")
LOCAL_STEPS = {"between": {"mode": "local", "every": 2, "wait": "forever"}}


@pytest.fixture
def remote(tools, monkeypatch):
    tools("store")
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    monkeypatch.setenv("RCLONE_CONFIG", os.devnull)
    monkeypatch.setenv("RCLONE_CONFIG_DISK_TYPE", "local")


class Stored(Lost):
    """Saves steps 4 and 8, and holds before step 9. It ends after step 10."""

    def __init__(self, folder, names=("a",), stores=("store",), **top):
        self.addresses = [f"rclone://disk/{folder}/{name}" for name in stores]
        super().__init__(folder, (9,), names, export=None,
                         worker={"program": str(own_runs.HERE / "restored_job.py"),
                                 "args": [str(folder / "gates"), 10]},
                         checkpoint={"every": "4 steps", "to": self.addresses}, **top)

    def copies(self, step):
        return sorted(glob.glob(f"{self.folder}/store*/*/*/step-{step:08}-*/verified"))

    def train(self, *sites):
        processes = [self.run(), *map(self.join, sites)]
        self.await_copies(*sites)
        return processes

    def await_copies(self, *sites):
        for site in sites:
            self.at(9, site)
        ends = [path.with_name("uploads-end") for path in self.folder.glob("*/state/saved-[ab]")]
        for path in ends:
            path.touch()        # uploads lose their low priority, which starves on a busy machine
        self.wait_for(lambda: len(self.copies(4) + self.copies(8))
                      == 2 * len(sites) * len(self.addresses))
        for path in ends:
            path.unlink(missing_ok=True)
            # An uploader that has seen the file would end without the run's later checkpoints.
            for pid, words in harness.command_lines():
                if words[1:4] == [b"uploader", b"--run", bytes(path.parents[1])]:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(pid, signal.SIGKILL)
        (self.gates / "trained").unlink()

    def power_cut(self, *folders):
        seals = self.seals()
        for name in folders:
            kill_all(self.folder / name)
        for path in seals:
            path.unlink(missing_ok=True)

    def remove(self, *patterns):
        for pattern in patterns:
            found = list(self.folder.glob(pattern))
            assert found
            for path in found:
                shutil.rmtree(path)

    def damage(self, pattern):
        part, = self.folder.glob(f"{pattern}/part-*")
        part.write_bytes(flip(part.read_bytes(), 500))

    def finish(self, *processes):
        """Returns the first step that was trained since await_copies() or the last call."""
        (self.gates / "hold-9").unlink(missing_ok=True)
        for process in processes:
            self.ends(process)
        assert harness.report(self.dir)["status"] == "completed", self.story()
        steps = (self.gates / "trained").read_text().split()
        (self.gates / "trained").unlink()
        return min(map(int, steps))

    def weights(self):
        return harness.report(self.dir)["weights_sha256"]

    def told_of_stores(self):
        return {each["kind"] for each in harness.events(self.dir, "notice")
                if "store" in each["kind"]}


@pytest.mark.parametrize("top", [
    pytest.param({"sync": LOCAL_STEPS}, id="local"),
    pytest.param({}, id="sync", marks=pytest.mark.full)])
def test_every_disk_is_lost(workspace, top):
    for key in "key", "other":
        subprocess.run(["age-keygen", "-o", workspace / key], check=True, capture_output=True)
    job = Stored(workspace, "ab", encryption={"key": str(workspace / "key")}, **top)
    processes = job.train("a", "b")
    shutil.copytree(workspace / "store", workspace / "then")
    job.finish(*processes)
    assert not job.told_of_stores()
    undisturbed, old = job.weights(), job.dir
    job.remove("a", "b", "store")
    (workspace / "then").rename(workspace / "store")

    job.dir = workspace / "new"
    for word, code, why in ((f"encryption.key={workspace}/other", 5, "another key"),
                            ("train.seed=7", 2, "must keep"),
                            (f"--from={listed(job.addresses[0])[-1]['path']}", 2, "newest copy")):
        refused = harness.run(job.spec, job.dir, "--resume", word)
        assert refused.returncode == code and not job.dir.exists(), refused.stderr
        assert why in refused.stderr
    processes = [job.run("--resume", "sync.between.wait=1m"), job.join("a")]
    job.wait_for(lambda: job.notices("site_needed"))        # a must not begin alone
    assert job.finish(*processes, job.join("b")) == 8
    assert job.weights() == undisturbed
    assert job.told_of_stores() == {"checkpoint_restored"} and len(job.copies(8)) == 2
    assert re.findall(r"the stored run, (\S+)", job.output.read_text()) == ["sync.between.wait"]

    refused = harness.run(job.spec, old, "--resume", "train.steps=10")
    assert refused.returncode == 6 and "takeover or a restore" in refused.stderr


def test_a_site_waits_for_its_credentials_and_passes_over_damage(workspace, monkeypatch):
    job = Stored(workspace, stores=("store1", "store2"))
    job.train("a")
    job.power_cut("a", "run")
    job.remove("a/ckpt/a/step-00000008")
    job.damage("store1/*/a/step-00000008-*")
    hub = job.run("--resume")
    with monkeypatch.context() as patch:
        patch.delenv("RCLONE_CONFIG_DISK_TYPE")
        site = job.join("a")
    assert "step 8" in job.wait_for(lambda: job.notices("store_needed"))[0]
    site.terminate()
    job.ends(site)
    assert job.finish(hub, job.join("a")) == 8
    assert "store2" in job.notices("checkpoint_restored")[0]


def test_a_restart_inside_a_run_replaces_a_damaged_checkpoint(workspace):
    job = Stored(workspace)
    processes = job.train("a")
    job.damage("a/ckpt/a/step-00000008")
    for path in job.seals():
        os.truncate(path, 0)
    os.kill(job.at(9, "a"), signal.SIGKILL)
    assert job.finish(*processes) == 8
    assert job.told_of_stores() == {"checkpoint_restored"}


def test_a_takeover_uses_the_store(workspace):
    job = Stored(workspace)
    job.train("a")
    job.power_cut("a", "run")
    job.remove("run", "a/ckpt/a/step-*")
    assert job.finish(job.take_over("a")) == 8


@pytest.mark.parametrize("gives_up", [True, pytest.param(False, marks=pytest.mark.full)])
def test_another_site_continues_from_the_copy_of_a_lost_one(workspace, gives_up):
    job = Stored(workspace, "ab", sync={"between": {"wait": "1s"}})
    hub, _ = job.train("a")
    job.power_cut("a")
    words = ("drain", job.dir, "--site", "a", "--give-up") if gives_up else ("revoke", job.dir,
                                                                           "--site", "a")
    job.ends(job.start(*words))
    assert job.finish(hub, job.join("b")) == 8
    assert job.copies(8)


@pytest.mark.parametrize("all_ways", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_run_without_a_hub(workspace, all_ways):
    job = Stored(workspace, sync=LOCAL_STEPS)
    job.spec.write_text(json.dumps({**json.loads(job.spec.read_text()), "coordinator": {},
                                    "sites": [{"name": "a"}, {"name": "b"}]}))

    def start(*words):
        return job.start("run", job.spec, "--dir", job.dir, *words)

    process = start()
    job.await_copies("a", "b")
    job.finish(process)
    undisturbed = job.weights()
    site_b = ["run/ckpt/b", "run/ckpt/a/step-00000010"]
    for lost in (site_b, [*site_b, "run/log"], ["run"]) if all_ways else (site_b,):
        (job.dir / "report.json").unlink()
        job.remove("store/*/*/step-00000010-*", *lost)
        assert job.finish(start("--resume")) == 8
        assert job.weights() == undisturbed
    assert job.finish(start("--resume", "--from", 8)) == 8      # although the store has step 10


@pytest.mark.full
@pytest.mark.parametrize(("fault", "step", "kind"), [
    ("damage", 4, "store_damaged"), ("half", 8, "store_lacks_site"), ("denied", 8, "store_unread")])
def test_a_restored_hub_names_what_it_lacks(workspace, monkeypatch, fault, step, kind):
    job = Stored(workspace, "ab")
    job.train("a", "b")
    job.power_cut("a", "b", "run")
    job.remove("a", "b", "run")
    if fault != "denied":
        job.remove("store/*/b/step-00000008-*")
    if fault == "damage":
        job.damage("store/*/a/step-00000008-*")
    processes = [job.run("--resume", "--from", job.addresses[0]), job.join("a")]
    if fault == "denied":
        monkeypatch.delenv("RCLONE_CONFIG_DISK_TYPE")
    assert job.finish(*processes, job.join("b")) == step
    assert job.notices(kind)


def test_going_back_below_a_takeover_outlasts_the_disks(workspace):
    job = Stored(workspace)
    job.train("a")
    job.power_cut("a", "run")
    job.finish(job.take_over("a"))
    spec = json.loads(job.spec.read_text())
    spec["worker"]["args"][1] = 6
    job.spec.write_text(json.dumps({**spec, "coordinator": {}, "sites": [{"name": "a"}]}))
    step_4 = listed(job.addresses[0])[-1]["path"]
    job.remove("a/hub")     # beside that run, the new one would be a trial with its own ID
    job.dir = workspace / "back"
    back = job.start("run", job.spec, "--dir", job.dir, "--resume", "--from", step_4)
    assert job.finish(back) == 4
    job.remove("back")
    done = harness.run(job.spec, job.dir, "--resume")
    assert done.returncode == 0 and "restored step 6" in done.stderr, done.stderr


@pytest.mark.full
def test_the_user_ends_the_wait_for_a_lost_store(workspace):
    job = Stored(workspace)
    job.train("a")
    job.power_cut("a", "run")
    job.remove("a/ckpt/a/step-00000008", "store")
    (workspace / "store").touch()       # no upload can fill it again
    processes = [job.run("--resume"), job.join("a")]
    job.wait_for(lambda: job.notices("store_needed"))
    for process in job.start("stop", job.dir), *processes:
        job.ends(process)
    assert job.finish(job.run("--resume", "checkpoint.to=null"), job.join("a")) == 4


@pytest.mark.full
def test_a_complete_run_gets_its_result_back(workspace):
    job = Stored(workspace, "ab")
    job.finish(*job.train("a", "b"))
    weights = job.weights()
    assert {copy.split("-")[-2] for copy in job.copies(10)} == {"1", "2"}, job.story()    # sites
    job.remove("a", "b", "run")
    for process in job.run("--resume"), job.join("a"), job.join("b"):
        job.ends(process)
    assert job.weights() == weights and not (job.gates / "trained").exists()
    assert job.told_of_stores() == {"checkpoint_restored"}


@pytest.mark.full
def test_a_revoked_site_that_is_ahead_of_the_store_is_named(workspace):
    job = Stored(workspace, "ab", sync={"between": {"wait": "1s"}})
    job.train("a")
    job.power_cut("a", "run")
    job.remove("store/*/a/step-00000008-*")
    job.ends(job.start("revoke", job.dir, "--site", "a"))
    hub = job.run("--resume")
    job.wait_for(lambda: [each["step"] for each in (
        harness.report(job.dir)["checkpoint"] or {}).get("stores", ())] == [4])
    site = job.join("b")
    needed, = job.wait_for(lambda: job.notices("site_needed"))
    assert "is revoked" in needed and "a store has step 4" in needed
    job.ends(job.start("drain", job.dir, "--site", "a", "--give-up"))
    assert job.finish(hub, site) == 4
    assert [line["step"] for line in harness.json_lines(job.dir / "metrics.jsonl")] == [
        *range(1, 11)]


@pytest.mark.full
def test_a_hub_that_was_stopped_idle_restores_for_more_ranks(workspace):
    job = Stored(workspace)
    job.train("a")
    job.power_cut("a", "run")
    job.remove("a", "run")
    for process in job.run("--resume"), job.start("stop", job.dir):
        job.ends(process)
    assert harness.report(job.dir)["steps"] == 8
    job.spec.write_text(job.spec.read_text().replace('"via": "join"', '"via": "join", "ranks": 2'))
    assert job.finish(job.run("--resume"), job.join("a")) == 8
    report = harness.report(job.dir)
    assert (report["measured_from_step"], report["world"]["ranks"]) == (8, 2)
    assert job.notices("partial_loss")


@pytest.mark.full
def test_the_store_replaces_what_a_directory_cannot_use(workspace):
    job = Stored(workspace)
    job.spec.write_text(json.dumps({**json.loads(job.spec.read_text()), "coordinator": {},
                                    "sites": [{"name": "a"}]}))
    process = job.start("run", job.spec, "--dir", job.dir)
    job.await_copies("a")
    job.finish(process)
    for fault in "manifest", "state", "site":
        (job.dir / "report.json").unlink()
        job.remove("store/*/*/step-00000010-*", "run/ckpt/a/step-00000010")
        if fault == "site":
            job.remove("run/ckpt/a")
        else:
            pattern = "manifest.json" if fault == "manifest" else "*.safetensors"
            os.truncate(min(job.dir.glob(f"ckpt/a/step-00000008/{pattern}")), 10)
        renamed = ["sites=[{name: other}]"] * (fault == "site")
        assert job.finish(job.start("run", job.spec, "--dir", job.dir, "--resume", *renamed)) == 8
        assert job.copies(8), fault
