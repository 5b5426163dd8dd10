"""Each way into a run with lanes uses the store: the table in docs/design/storage.md."""
import os
import re
import shutil
import signal
import subprocess

import harness
import pytest
from store.faults import flip, listed


class Job:
    def __init__(self, folder):
        self.folder, self.run = folder, folder / "run"
        self.one, self.two = (f"rclone://{name}/{folder}/{name}" for name in ("one", "two"))
        self.spec = harness.tiny_spec(folder, sites=harness.one_site(1), export=None,
                                      checkpoint={"every": "2 steps", "to": [self.one]})

    def train(self, steps, *words, code=0):
        done = harness.run(self.spec, self.run, f"train.steps={steps}", *words)
        assert done.returncode == code, done.stderr
        return done.stderr

    def resumed_at(self):
        return harness.events(self.run, "resumed")[-1]["step"]

    def remove(self, pattern):
        path, = self.folder.glob(pattern)
        shutil.rmtree(path)

    def damage(self, pattern):
        part = next(self.folder.glob(f"{pattern}/part-*"))
        part.write_bytes(flip(part.read_bytes(), 5000))


@pytest.fixture
def job(tools, workspace, monkeypatch):
    tools("store")
    monkeypatch.setenv("RCLONE_CONFIG", os.devnull)
    monkeypatch.setenv("GOGC", "400")   # as in the fixture s3
    for name in "ONE", "TWO":
        monkeypatch.setenv(f"RCLONE_CONFIG_{name}_TYPE", "local")
    return Job(workspace)


def advice(text):
    return re.search(r"--from rclone://\S+\w", text)[0].split()


def test_a_resume_takes_the_newest_good_copy_of_any_store(job, monkeypatch):
    both = f"checkpoint.to=[{job.one},{job.two}]"
    job.train(4, both)
    job.damage("run/ckpt/*/step-00000004")
    job.damage("one/*/*/step-00000004-*")
    with monkeypatch.context() as patch:
        patch.delenv("RCLONE_CONFIG_TWO_TYPE")
        assert "lacks the run's newest checkpoint" in job.train(5, both, "--resume", code=2)
    assert f"restored step 4 from {job.two}" in job.train(5, both, "--resume")
    assert job.resumed_at() == 4
    weights = harness.report(job.run)["weights_sha256"]

    job.remove("run")
    for store in "one", "two":
        job.damage(f"{store}/*/*/step-00000005-*")
    with monkeypatch.context() as patch:
        patch.delenv("RCLONE_CONFIG_TWO_TYPE")
        assert advice(job.train(5, both, "--resume", code=2))[1].startswith(job.one)
    assert "damaged" in job.train(5, both, "--resume")
    assert (job.resumed_at(), harness.report(job.run)["weights_sha256"]) == (4, weights)


@pytest.mark.parametrize(("first", "again"), [((), ("--resume",)), (("--managed",),) * 2],
                         ids=["resume", "managed"])
def test_code_0_needs_the_last_upload(job, monkeypatch, first, again):
    rclone, refusal = job.folder / "bin/rclone", job.folder / "refusal"
    rclone.parent.mkdir()
    rclone.write_text(f'#!/bin/sh\n[ -e {refusal} ] && case "$*" in *step-*) exit 1 ;; esac\n'
                      f'exec {shutil.which("rclone")} "$@"\n')
    rclone.chmod(0o755)
    monkeypatch.setenv("PATH", str(rclone.parent), prepend=os.pathsep)
    refusal.touch()
    for words in first, again:
        assert "may lack the last checkpoint" in job.train(1, *words, code=75)
        assert harness.report(run := job.folder / "run")["status"] == "failed"
        said = harness.viaduct("status", run).stdout
        assert ": failed" in said and "its last upload has failed" in said
    refusal.unlink()
    job.train(1, *again)
    assert harness.report(run)["status"] == "completed" and not harness.report(run).get("error")
    assert [copy["step"] for copy in listed(job.one)] == [1]


def test_what_the_user_has_abandoned_never_wins(job):
    job.train(6)
    job.remove("run/ckpt/*/step-00000006")
    job.train(5, "--resume", "checkpoint.to=null")      # only the log knows of this
    assert "download" not in job.train(7, "--resume")
    assert job.resumed_at() == 5

    job.train(6, "--resume", "--from", "5")
    job.remove("run")
    assert "also has step 7" in job.train(8, "--resume")
    assert job.resumed_at() == 6
    assert 7 in [copy["step"] for copy in listed(job.one)]


def test_a_directory_without_its_log_does_not_revive_an_abandoned_step(job, workspace):
    job.train(4)
    shutil.copytree(job.run / "ckpt", workspace / "old/ckpt")
    job.train(3, "--resume", "--from", "2")
    job.run = workspace / "old"
    assert "add: --from 4" in job.train(5, "--resume", code=6)
    job.train(5, "--resume", "--from", "4")
    assert job.resumed_at() == 4


def test_a_refused_restore_leaves_no_run_behind(job):
    job.train(1)
    job.remove("run")
    assert "must keep" in job.train(2, "--resume", "train.seed=77", code=2)
    assert not job.run.exists()
    assert "also has step" not in job.train(2, "--resume")


def test_a_new_run_names_the_stored_one_and_leaves_it_alone(job, workspace):
    assert "no store" in job.train(2, "--resume", code=4)
    assert "earlier run" not in job.train(2)
    copies, first = listed(job.one), job.run
    job.run = workspace / "second"
    job.train(2, "--resume", "name=other", code=4)
    way_back = advice(job.train(1, "checkpoint.keep=1"))
    assert all(copy in listed(job.one) for copy in copies)

    job.run = workspace / "third"
    assert advice(job.train(3, "--resume", code=6)) == way_back
    unseen = first.rename(workspace / "unseen")     # as from another machine
    job.train(3, "--resume", *way_back)
    assert job.resumed_at() == 2
    job.run = unseen.rename(first)
    assert "has step 3" in job.train(4, "--resume", code=6)


@pytest.mark.full
def test_a_copy_needs_its_key_and_a_plain_one_gets_the_key(job, workspace):
    keys = [f"encryption.key={workspace}/{name}" for name in "ab"]
    for name in "ab":
        subprocess.run(["age-keygen", "-o", workspace / name], check=True, capture_output=True)
    job.train(1)
    job.remove("run/ckpt")
    job.train(2, "--resume", keys[0])
    assert {path.suffix for path in job.run.glob("ckpt/*/*1/part-*")} == {".age"}
    job.remove("run")
    assert "needs another key" in job.train(3, "--resume", keys[1], code=5)
    assert not job.run.exists()
    job.train(3, "--resume", keys[0])
    assert job.resumed_at() == 2


@pytest.mark.full
def test_a_pruned_run_also_gets_the_checkpoint_that_training_ended_with(job):
    export = "export={to: [safetensors], prune: {sparsity: 0.1, epochs: 0.01}}"
    job.train(2, export)
    last = listed(job.one)[0]["step"]
    job.remove("run")
    assert re.findall(r"restored step (\d+)", job.train(2, export, "--resume")) == [str(last), "2"]


@pytest.mark.full
def test_a_rollback_to_a_lost_checkpoint_fails_and_the_resume_fetches_it(job):
    sites = "sites=[{name: a, ranks: 1}, {name: b, ranks: 1}]"
    job.train(4, sites)
    process = harness.start(job.spec, job.run, "--resume", sites, "train.steps=9999",
                            "checkpoint.every=1h", failpoint=harness.paced(lane_ms=100))
    harness.wait_for(lambda: harness.step_of(job.run) > 4)
    for site in "ab":
        job.remove(f"run/ckpt/{site}/step-00000004")
    servers = [pid for pid, words in harness.command_lines()
               if words[1:2] == [b"ps"] and bytes(job.run) in words]
    assert servers
    for number in signal.SIGSTOP, signal.SIGKILL:
        for pid in servers:
            os.kill(pid, number)
    told = process.communicate(timeout=120)[1]
    assert process.returncode == 4 and f"here or in {job.one}" in told, told
    assert "restored step 4" in job.train(5, sites, "--resume")
    assert job.resumed_at() == 4
