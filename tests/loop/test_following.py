"""Runs with a quorum: a late site is left out, follows the others, and enters again."""
from __future__ import annotations

import json
import math
import os
import random
import re
import shutil
import signal
import zlib
from collections.abc import Callable
from pathlib import Path

import harness
import pytest
from encrypted_runs import command, files_with, new_key
from hub_runs import Hub
from takeover_runs import kill_all

from viaduct.errors import ViaductError
from viaduct.loop.checkpoint.entry import RestFile
from viaduct.loop.sync.sites import roster

pytestmark = pytest.mark.usefixtures("forked")
EVERY = 4


@pytest.fixture
def short(forked: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Half the data, for a test in which a site enters only once."""
    if not harness.FULL:
        monkeypatch.setenv("FOLLOW_SAMPLES", "1600")


class Job(Hub):
    def __init__(self, folder: Path, *words: str, between: object = (), **top: object) -> None:
        folder.mkdir(exist_ok=True)
        super().__init__(folder, **{
            "worker": {"program": str(Path(__file__).with_name("follow_job.py")),
                       "args": [str(folder / "gates"), *words]},
            "sync": {"between": {"mode": "local", "every": EVERY, "growth": 0, "quorum": 1,
                                 "wait": "forever", **dict(between)}}, "export": None, **top})

    def lines(self, site: str) -> list[dict]:
        path = self.gates / f"{site}-0.jsonl"
        return [*map(json.loads, path.read_text().split("\n")[:-1])] if path.exists() else []

    def trains(self, site: str, readers: int, steps: int = 1) -> None:
        known = len(self.lines(site))

        def has_trained() -> bool:
            assert not harness.events(self.dir, "site failed"), self.story()
            last = self.lines(site)[known:][-steps:]
            return [each["readers"] for each in last] == [readers] * steps

        self.wait_for(has_trained)

    def replace(self, site: str, process: object) -> object:
        """The machine is lost with its memory and its disk."""
        kill_all(self.folder / site)
        process.wait()
        for path in self.seals(site):
            path.unlink()
        shutil.rmtree(self.folder / site)
        command("token", self.dir, "--site", site)
        return self.join(site)

    def check_entry(self, site: str, donor: str) -> None:
        """It has the donor's weights and buffers, and the moments of its base."""
        assert not self.notices("cannot_follow")
        *_, told = (each for each in harness.events(self.dir, "notice")
                    if each["kind"] == "site_caught_up" and f"site {site}" in each["text"])
        base = int(re.findall(r"since step (\d+)", told["text"])[0])
        own, other = ({each["step"]: each for each in self.lines(name)} for name in (site, donor))
        assert told["step"] > base + EVERY
        assert own[told["step"]]["state"] == other[told["step"]]["state"]
        assert own[told["step"]]["updates"] == other[base]["updates"]

    def check_replay(self, folder: Path) -> None:
        record = (self.dir / "rounds.txt").read_text()
        again = Job(folder, sync=json.loads(self.spec.read_text())["sync"])
        again.finish(again.run(f"sync.between.replay={record}"), again.join("cluster"),
                     again.join("cloud"))
        assert (again.dir / "rounds.txt").read_text() == record
        assert again.lines("cluster")[-1]["state"] == self.lines("cluster")[-1]["state"]

    def finish(self, *processes: object) -> dict:
        (self.gates / "hurry").touch()
        for process in processes:
            self.ends(process)
        report = harness.report(self.dir)
        assert report["status"] == "completed", self.story()
        assert (report["ledger"]["missing"], report["ledger"]["duplicated"]) == (0, 0)
        assert not self.notices("weights_drifted")
        rates = {each["step"]: each["lr"] for each in self.lines("cluster")}
        assert all(each["lr"] == rates.get(each["step"], each["lr"])
                   for each in self.lines("cloud"))
        return report


@pytest.mark.usefixtures("short")
def test_a_late_site_enters_again_and_a_replay_has_the_same_bits(workspace: Path) -> None:
    job = Job(workspace / "first", between={"overlap": 2, "codec": "int4"})
    processes = job.run(), job.join("cluster"), job.join("cloud")
    job.trains("cloud", 2, steps=5 * EVERY)
    (job.gates / "hold-cloud").touch()
    job.trains("cluster", 1)
    held = job.lines("cloud")
    (job.gates / "hold-cloud").unlink()
    job.trains("cloud", 2, steps=2 * EVERY)
    command("drain", job.dir, "--site", "cloud")
    job.finish(*processes)
    assert "(sync.between.quorum)" in job.notices("lane_lost")[0]
    later = job.lines("cluster") + job.lines("cloud")[len(held):]
    assert set(held[-1]["samples"]) <= {sample for each in later for sample in each["samples"]}
    job.check_entry("cloud", "cluster")
    ends = [each["step"] for each in harness.json_lines(job.dir / "metrics.jsonl")]
    (entry, *_) = (each["step"] for each in harness.events(job.dir, "notice")
                   if each["kind"] == "site_caught_up" and each["step"] > held[-1]["step"])
    assert entry + 1 not in ends, "a known site needs no round of one step"
    job.check_replay(workspace / "second")


@pytest.mark.full
def test_a_site_that_evaluates_alone_is_not_left_out(workspace: Path) -> None:
    job = Job(workspace)
    processes = job.run(), job.join("cluster"), job.join("cloud")
    job.trains("cloud", 2, steps=5 * EVERY)
    step = job.lines("cloud")[-1]["step"] + 3 * EVERY
    (job.gates / f"evaluate-{step}").touch()
    job.wait_for(lambda: job.lines("cluster")[-1]["step"] > step + EVERY)
    job.finish(*processes)
    record = roster.parse((job.dir / "rounds.txt").read_text())
    assert not [line for line in record if step < line.step <= step + EVERY]
    assert "evaluates" not in (job.dir / "metrics.jsonl").read_text()


@pytest.mark.full
def test_a_faulty_site_gets_no_late_one_left_out(workspace: Path) -> None:
    job = Job(workspace)
    processes = job.run(), job.join("cluster"), job.join("cloud")
    job.trains("cloud", 2, steps=5 * EVERY)
    step = job.lines("cloud")[-1]["step"] + 5 * EVERY
    (job.gates / f"fault-{step}").touch()
    job.wait_for(lambda: job.lines("cluster")[-1]["step"] > step + EVERY)
    assert job.finish(*processes)["ledger"]["skipped"] == EVERY * 8
    record = roster.parse((job.dir / "rounds.txt").read_text())
    assert [line.kind for line in record if step < line.step <= step + EVERY] == ["drop"]


@pytest.mark.full
@pytest.mark.parametrize("quorum", [1, 2])
def test_of_three_sites_only_a_sound_quorum_leaves_the_late_one_out(workspace: Path,
                                                                    quorum: int) -> None:
    names = "cluster", "cloud", "third"
    job = Job(workspace, between={"quorum": quorum}, names=names)
    processes = job.run(), *map(job.join, names)
    job.trains("cloud", 3, steps=5 * EVERY)
    step = job.lines("cloud")[-1]["step"] + 3 * EVERY
    (job.gates / f"fault-{step}").touch()
    job.wait_for(lambda: job.lines("third")[-1]["step"] > step + EVERY)
    assert job.finish(*processes)["ledger"]["skipped"] == EVERY * 8
    record = roster.parse((job.dir / "rounds.txt").read_text())
    assert {line.kind for line in record if step < line.step <= step + EVERY} == (
        {"drop"} if quorum == 2 else {"drop", "merge"})


@pytest.mark.full
@pytest.mark.parametrize("between", [{}, {"mode": "local", "every": 40, "growth": 0}],
                         ids=["sync", "local"])
def test_a_hub_that_is_stopped_just_after_a_nan_resumes(workspace: Path, between: dict) -> None:
    job = Job(workspace, sync={"between": {**between, "wait": "forever"}},
              checkpoint={"every": "40 steps"})
    (job.gates / "fault-50").touch()
    processes = job.run(), job.join("cluster"), job.join("cloud")
    job.wait_for(lambda: len(job.lines("cluster")) > 53)
    harness.viaduct("stop", job.dir)
    job.wait_for(lambda: all(each.poll() is not None for each in processes))
    assert harness.report(job.dir)["status"] == "stopped", job.story()
    (job.gates / "fault-50").unlink()
    job.finish(job.run("--resume"), job.join("cluster"), job.join("cloud"))
    assert all(map(math.isfinite, job.lines("cluster")[-1]["state"]))


@pytest.mark.usefixtures("short")
def test_the_first_site_is_lost_with_its_encrypted_disk(workspace: Path, tmp_path: Path) -> None:
    job = Job(workspace, between={"codec": "top-k"},
              encryption={"key": str(new_key(tmp_path / "key"))})
    run, cluster, cloud = job.run(), job.join("cluster"), job.join("cloud")
    job.trains("cloud", 2, steps=2 * EVERY)
    cluster = job.replace("cluster", cluster)
    job.trains("cluster", 2, steps=2)
    job.finish(run, cluster, cloud)
    job.check_entry("cluster", "cloud")
    assert not files_with(workspace / "cluster/ckpt", b"exp_avg")


@pytest.mark.full
def test_a_sharded_site_follows_a_donor_that_restarts(workspace: Path) -> None:
    job = Job(workspace, "--fsdp", between={"overlap": 3})
    spec = json.loads(job.spec.read_text())
    spec["sites"][1]["ranks"] = spec["sites"][2]["ranks"] = 2
    job.spec.write_text(json.dumps(spec))
    run, cluster, cloud = job.run(), job.join("cluster"), job.join("cloud")
    job.trains("cloud", 4, steps=2 * EVERY)
    cloud = job.replace("cloud", cloud)
    job.wait_for(lambda: list(workspace.glob("cluster/ckpt/cluster/*")))
    os.kill(job.lines("cluster")[-1]["pid"], signal.SIGKILL)
    job.trains("cloud", 4, steps=2)
    job.finish(run, cluster, cloud)
    job.check_entry("cloud", "cluster")


@pytest.mark.full
def test_two_nodes_take_their_base_from_the_store_if_no_transfer_works(
        workspace: Path, tools: Callable[[str], None], monkeypatch: pytest.MonkeyPatch) -> None:
    tools("store")
    monkeypatch.setenv("RCLONE_CONFIG", str(workspace / "rclone.conf"))
    monkeypatch.setenv("RCLONE_CONFIG_DISK_TYPE", "local")
    job = Job(workspace, "--no-relay", checkpoint={"to": [f"rclone://disk/{workspace}/store"]})
    spec = json.loads(job.spec.read_text())
    spec["sites"][2] |= {"nodes": 2, "ranks": 2}
    job.spec.write_text(json.dumps(spec))
    processes = job.run(), job.join("cluster"), *(job.join("cloud", "--node", n) for n in (0, 1))
    job.trains("cloud", 3, steps=5 * EVERY)
    (job.gates / "hold-cloud").touch()
    job.trains("cluster", 1)
    (job.gates / "hold-cloud").unlink()
    job.trains("cloud", 3, steps=2 * EVERY)
    job.finish(*processes)
    job.check_entry("cloud", "cluster")
    assert "site cloud has restored" in job.notices("checkpoint_restored")[0]


def test_a_large_average_crosses_while_the_others_wait(workspace: Path) -> None:
    """A revoked follower holds up nobody, and its successor begins anew."""
    job = Job(workspace, "--average")
    run, cluster, cloud = job.run(), job.join("cluster"), job.join("cloud")
    job.trains("cloud", 2, steps=2 * EVERY)
    cloud = job.replace("cloud", cloud)
    job.wait_for(lambda: list(workspace.glob("cluster/ckpt/cluster/*")))
    command("revoke", job.dir, "--site", "cloud")
    job.ends(cloud, 5)
    job.trains("cluster", 1, steps=2 * EVERY)
    cloud = job.replace("cloud", cloud)
    job.trains("cloud", 2, steps=2)
    job.finish(run, cluster, cloud)
    assert "the rounds do not bring 'state/ema'" in job.notices("cannot_follow")[0]
    assert not job.notices("site_caught_up")


def test_a_run_without_a_hub_leaves_out_its_first_site(workspace: Path) -> None:
    """That site has primaries. Later it is late again, and the run ends without it."""
    job = Job(workspace, coordinator=None)
    job.spec.write_text(json.dumps({**json.loads(job.spec.read_text()), "sites": [
        {"name": "cloud", "ranks": 1}, {"name": "cluster", "ranks": 1}]}))
    run = job.start("run", job.spec, "--dir", job.dir)
    for _ in range(2):
        (job.gates / "hold-cloud").unlink(missing_ok=True)
        job.trains("cloud", 2, steps=5 * EVERY)
        (job.gates / "hold-cloud").touch()
        job.trains("cluster", 1)
    job.finish(run)
    job.check_entry("cloud", "cluster")
    assert not harness.events(job.dir, "rollback")


@pytest.mark.usefixtures("short")
def test_synchronous_steps_begin_with_equal_counts_after_following(workspace: Path) -> None:
    job = Job(workspace, coordinator=None)
    spec = {**json.loads(job.spec.read_text()),
            "sites": [{"name": "cluster", "ranks": 1}, {"name": "cloud", "ranks": 1}]}
    job.spec.write_text(json.dumps(spec))
    run = job.start("run", job.spec, "--dir", job.dir)
    job.trains("cloud", 2, steps=5 * EVERY)
    (job.gates / "hold-cloud").touch()
    job.trains("cluster", 1)
    (job.gates / "hold-cloud").unlink()
    job.wait_for(lambda: job.notices("site_caught_up"))
    job.trains("cloud", 2, steps=3 * EVERY)
    command("stop", job.dir)
    run.wait()
    assert job.lines("cloud")[-1]["updates"][0] < job.lines("cloud")[-1]["step"]
    job.spec.write_text(json.dumps({**spec, "sync": {"between": {"wait": "forever"}}}))
    job.finish(job.start("run", job.spec, "--dir", job.dir, "--resume"))
    cluster, cloud = (job.lines(site)[-1] for site in ("cluster", "cloud"))
    assert (cloud["updates"], cloud["state"]) == (cluster["updates"], cluster["state"])


@pytest.mark.parametrize("mode", ["local", "sync"])
def test_a_site_that_came_late_is_replayed(workspace: Path, mode: str,
                                           monkeypatch: pytest.MonkeyPatch) -> None:
    if not harness.FULL:
        monkeypatch.setenv("FOLLOW_SAMPLES", "800")
    between = {"mode": "local", "every": EVERY, "quorum": 1} if mode == "local" else {}
    job = Job(workspace / "first", sync={"between": {"wait": "10m", **between}})
    run, cloud = job.run(), job.join("cloud")
    job.trains("cloud", 1, steps=2)
    cluster = job.join("cluster")
    job.trains("cluster", 2)
    job.finish(run, cluster, cloud)
    assert (job.dir / "rounds.txt").read_text().startswith("0/start/cloud\n")
    assert not job.notices("cannot_follow")
    job.check_replay(workspace / "second")


def test_a_replay_refuses_what_it_cannot_repeat(seed: int) -> None:
    whole, dice = "0/start/a+b 8/merge/a 20/meet/a+b@10 30/weights/00ff", random.Random(seed)
    with pytest.raises(RuntimeError, match="the record has '30/weights/00ff'"):
        roster.Roster("", roster.to_replay(whole, "ab")).end(30, {"w": "1"})
    for text in (whole[12:], whole.replace("merge/a", "resume/a@all"), whole.replace("+b", "+c"),
                 whole.replace("8/merge", "20/resume"), whole.replace("merge", "copy")):
        with pytest.raises(ValueError, match=r"sync\.between\.replay"):
            roster.to_replay(text, "ab")
    for at in range(len(whole)):
        with pytest.raises(ValueError, match="no line"):
            roster.parse(whole[:at] + dice.choice("/\0%é") + whole[at:])


def test_a_damaged_rest_is_refused(seed: int) -> None:
    text = zlib.compress(json.dumps({
        "format": 1, "rank": 0, "size": 1, "site": "a", "label": None, "tree": {},
        "tensors": [["x", "uint8", [2], [0], [2], "state", 0]]}).encode())
    whole, dice = len(text).to_bytes(8, "little") + text + b"\7\11", random.Random(seed)
    file = RestFile(whole)
    assert file.elements(file.pieces[0], 0, 2).tolist() == [7, 9]
    for at in range(len(whole) - 16):
        for data in (whole[:at], whole[:at] + dice.randbytes(8) + whole[at + 8:]):
            with pytest.raises(ViaductError, match="damaged"):
                RestFile(data)


def test_a_record_of_other_sites_is_refused_before_any_joins(workspace: Path) -> None:
    job = Job(workspace)
    done = harness.run(job.spec, job.dir, "sync.between.replay=0/start/cloud+mars 8/merge/cloud")
    assert done.returncode == 2 and "the spec lacks the site 'mars'" in done.stderr
