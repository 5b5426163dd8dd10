"""The C side of own-loop runs from end to end: real processes, with link_worker.py as the ranks."""
import json
import os
import signal
import sys
from pathlib import Path

import harness
import pytest

ROUNDS = 12


@pytest.fixture(autouse=True)
def no_spare(monkeypatch):
    """These ranks start quickly."""
    monkeypatch.setenv("VIADUCT_SPARE", "off")


class Job:
    def __init__(self, folder, ranks=(2, 1), settings=None, **keys):
        self.folder, self.run, self.spec = folder, folder / "run", folder / "job.yaml"
        settings = json.dumps({"out": str(folder), "rounds": ROUNDS, **(settings or {})})
        spec = {"viaduct": "v1", "name": "link", "parallel": "script", "export": None,
                "worker": {"program": str(Path(__file__).with_name("link_worker.py")),
                           "env": {"LINK_TEST": settings, "OPENBLAS_NUM_THREADS": "1",
                                   "PYTHONPATH": str(harness.ROOT / "python")}},
                "coordinator": {"listen": "127.0.0.1:0"},
                "sites": [{"name": name, "via": "local", "ranks": count, "threads": 1,
                           "ps_shards": 1} for name, count in zip("ab", ranks)], **keys}
        self.spec.write_text(json.dumps({key: v for key, v in spec.items() if v != "absent"}))

    def told(self, rank, key):
        path = self.folder / f"{rank}.jsonl"
        return [line for line in harness.json_lines(path) if key in line] if path.exists() else []

    def complete(self, result, ranks=("a-0", "a-1", "b-0")):
        """Each of these ranks has checked every sum."""
        wrong = harness.complete(self.run, result)
        assert not wrong, wrong
        for rank in ranks:
            assert not self.told(rank, "wrong")
            versions = {line["version"] for line in self.told(rank, "version")}
            assert versions == set(range(1, ROUNDS + 1)), rank
            assert self.told(rank, "end")[-1]["end"] == "whole"
        assert [line["step"] for line in self.metrics()] == list(range(1, ROUNDS + 1))

    def metrics(self):
        return harness.json_lines(self.run / "metrics.jsonl")

    def start_and_rest(self):
        """Returns while site b holds the run up."""
        process = harness.start(self.spec, self.run)
        harness.wait_for(lambda: self.told("b-0", "rests"), story=self.run)
        return process

    def finish(self, process):
        (self.folder / "go").touch()
        process.stdout, process.stderr = process.communicate(timeout=harness.TIMEOUT_S)
        return process


def test_sums_notes_and_the_last_round(workspace):
    """Rank a-1 owns nothing, and 40 GB that nobody gives take no memory."""
    job = Job(workspace, ranks=(3, 1), settings={"frozen": 10**10})
    result = harness.run(job.spec, job.run)
    job.complete(result, ranks=("a-0", "a-2", "b-0"))
    assert job.told("a-1", "version")[-1]["version"] == ROUNDS
    assert not any(line["rounded"] for line in job.told("b-0", "version"))
    assert job.told("b-0", "end")[0]["peak_kb"] < 300_000
    assert len(job.told("b-0", "refused")) == 5
    assert {line["loss"] for line in job.metrics()} == {1.5}
    assert not harness.events(job.run, "dead")
    (notice,) = harness.report(job.run)["notices"]
    assert (notice["kind"], notice["step"], notice["text"][-1]) == ("greeting", 3, "é")
    assert (result.stdout + result.stderr).count("from all ranks") == 1


def test_a_codec_spares_notes_and_raw_rounds(workspace):
    job = Job(workspace, sync={"between": {"codec": "int8"}})
    job.complete(harness.run(job.spec, job.run))
    assert [line["version"] for line in job.told("b-0", "version") if line["rounded"]] == [2, 6, 10]


@pytest.mark.parametrize("failpoint", ["worker-contribute:kill:30", "worker-pull:kill:25",
                                       "ps-store:kill:30", "ps-apply:kill:5",
                                       "coordinator-commit:kill:5"])
def test_a_kill_changes_no_sum(workspace, failpoint):
    job = Job(workspace)
    job.complete(harness.run(job.spec, job.run, failpoint=failpoint))
    assert (job.run / "state" / ("failpoint-" + failpoint.replace(":", "-"))).exists()
    assert len({line["generation"] for line in job.told("b-0", "generation")}) == 1


def test_without_any_server_a_new_generation_begins_empty(workspace):
    job = Job(workspace, settings={"rests_at": 5})
    process = job.start_and_rest()
    harness.wait_for(lambda: all(job.told(rank, "version")[-1]["version"] == 5
                                 for rank in ("a-0", "a-1")))
    harness.kill_together([pid for pid, _ in harness.processes(job.run, "ps")])
    harness.wait_for(lambda: len(job.told("b-0", "begins")) == 2, story=job.run)
    job.complete(job.finish(process))
    first, second = job.told("b-0", "begins")
    assert (second["begins"], second["generation"]) == (5, first["generation"] + 1)


def test_a_site_that_has_lost_its_lane_waits_for_it_and_takes_part_again(workspace):
    job = Job(workspace, ranks=(1, 1), settings={"rests_at": 2, "rounds": 10**6, "away": True},
              sync={"between": {"wait": "1s"}})
    process = job.start_and_rest()
    (workspace / "away-b").touch()
    os.kill(job.told("b-0", "rests")[0]["rests"], signal.SIGKILL)
    harness.wait_for(lambda: [0] in [line["sites"] for line in job.told("a-0", "sites")])
    (workspace / "go").touch()
    harness.wait_for(lambda: all(
        line["version"] > 3 and line["sites"] == [0, 1]
        for line in (job.told(rank, "version")[-1] for rank in ("a-0", "b-0"))))
    process.send_signal(signal.SIGINT)
    job.finish(process)
    assert not job.told("a-0", "wrong") and not job.told("b-0", "wrong")
    back = job.told("b-0", "begins")[1]["begins"]
    sites = [line["sites"] for line in job.told("a-0", "version")]
    assert sites[back - 1:back + 1] == [[0], [0, 1]]


def test_a_stop_has_all_sites_save_the_committed_step(workspace):
    job = Job(workspace, settings={"rests_at": 5})
    process = job.start_and_rest()
    process.send_signal(signal.SIGINT)
    harness.wait_for(lambda: job.told("a-1", "end"), story=job.run)
    job.finish(process)
    assert harness.report(job.run)["status"] == "stopped"
    for rank in ("a-0", "a-1", "b-0"):
        assert job.told(rank, "keep") == [{"keep": [5, 5]}]
    assert job.told("a-0", "end") == [{"end": "requested"}]


def test_a_failure_ends_the_job_after_the_sites_have_saved(workspace):
    job = Job(workspace, settings={"fails_at": 5})
    result = harness.run(job.spec, job.run)
    assert result.returncode == 3 and "the script gives up" in result.stderr
    assert job.told("a-1", "end") == [{"end": "failed"}]
    assert all((job.run / "ckpt" / site / "step-00000005/manifest.json").exists() for site in "ab")


def test_a_link_in_a_run_with_lanes_is_refused(workspace):
    job = Job(workspace, ranks=(1,), parallel="absent", train={"steps": 4, "batch": 8})
    spec = json.loads(job.spec.read_text())
    spec["worker"].update(program=sys.executable, args=[spec["worker"]["program"]])
    job.spec.write_text(json.dumps(spec))
    result = harness.run(job.spec, job.run)
    assert result.returncode == 3 and "the spec lacks `parallel: script`" in result.stderr


def test_a_trainer_with_lanes_in_an_own_loop_run_is_refused(workspace):
    job = Job(workspace, ranks=(1,), worker={"program": str(harness.driver("own_trainer"))})
    result = harness.run(job.spec, job.run)
    assert result.returncode == 3 and "the spec has `parallel: script`" in result.stderr
