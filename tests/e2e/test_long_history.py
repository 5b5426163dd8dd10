"""Runs that are longer than what the coordinator keeps: digests in the log, files that are cut."""
import contextlib
import json
import os
import re
import signal
import sqlite3
from pathlib import Path

import harness
import pytest

STEPS = 5000
MODEL = {"family": "mlp", "classes": 10, "input": harness.TINY_CNN["input"], "hidden": [4]}
TRAIN = {"steps": STEPS, "batch": 2, "lanes": 1, "seed": 7,
         "optimizer": {"name": "sgd", "lr": 0.01}}


def job_of(folder, **top):
    return harness.spec(folder, **{
        "images": 6000, "evaluate": 100, "model": MODEL, "train": TRAIN, "export": None,
        "sites": harness.one_site(1), "checkpoint": {"every": 700, "keep": 100}, **top})


def log_of(run):
    with contextlib.closing(sqlite3.connect(run / "log/decisions.db")) as log:
        return [log.execute(query).fetchone()[0]
                for query in ("PRAGMA user_version", "SELECT count(*) FROM entry")]


def outcome(run):
    report = harness.report(run)
    page = re.search(r'"series":(\{.*\})\}</script>', (run / "report.html").read_text())
    series = json.loads(page[1])
    return {**{key: report[key] for key in ("weights_sha256", "final", "ledger", "samples")},
            "losses": [(line["step"], line["loss"])
                       for line in harness.json_lines(run / "metrics.jsonl")],
            "page": [series[key] for key in ("lines", "step", "loss", "loss_max")]}


@pytest.fixture(scope="module")
def calm():
    with harness.workspace() as folder:
        run = Path(folder, "run")
        assert not harness.complete(run, harness.run(job_of(folder), run))
        yield job_of(folder), run, outcome(run)


def kill(run, role):
    for pid, _ in harness.processes(run, role):
        os.kill(pid, signal.SIGKILL)


def test_the_log_stays_short_and_the_files_whole(calm):
    _, run, found = calm
    version, entries = log_of(run)
    assert version == 4
    assert entries < 3000
    assert [step for step, _ in found["losses"]] == list(range(1, STEPS + 1))
    assert found["ledger"] == {"passes": 2, "missing": 0, "duplicated": 0}
    last_pass = [loss for _, loss in found["losses"][3000:]]
    assert found["final"]["train_loss"] == pytest.approx(sum(last_pass) / 2000)
    assert max(found["page"][3]) == pytest.approx(max(loss for _, loss in found["losses"]), 1e-4)


def test_deaths_after_a_digest_change_nothing(workspace, calm):
    run = workspace / "run"
    sites = [{"name": "onprem", "via": "local", "ranks": 1, "ps_shards": 1}]
    process = harness.start(job_of(workspace, sites=sites), run,
                            failpoint="worker-reduce:stop:3102")
    harness.wait_for(lambda: harness.step_of(run) > 3000, 300, every=0.1)
    [worker] = harness.wait_for(lambda: harness.paused_pids(run, "worker"))
    kill(run, "coordinator")
    harness.wait_for(lambda: harness.events(run, "restarted"))
    kill(run, "ps")
    with contextlib.suppress(ProcessLookupError):       # its lease may have ended
        os.kill(worker, signal.SIGCONT)
    terminal = process.communicate(timeout=300)[1]
    assert process.returncode == 0, terminal
    assert harness.events(run, "rollback")
    assert outcome(run) == calm[2]


def test_a_resume_goes_back_below_the_digest(calm):
    job, run, wanted = calm
    assert not harness.complete(run, harness.run(job, run, "--resume", "--from", "3500"))
    assert harness.events(run, "resumed")[-1]["step"] == 3500
    assert outcome(run) == wanted
