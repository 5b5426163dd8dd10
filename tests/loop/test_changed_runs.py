"""Runs that resume with another script, other data or another mode, and those that are refused."""
import json
import shutil
from pathlib import Path

import harness
import own_runs
import pytest
from hub_runs import Hub

SCRIPT = Path(__file__).with_name("changed_job.py")
LOCAL = "sync={between: {mode: local, every: 4, growth: 0}}"
pytestmark = pytest.mark.usefixtures("forked")


def arguments(**given):
    return "worker.args=" + json.dumps([f"{key}={value}" for key, value in given.items()])


def results(folder):
    return [json.loads(path.read_text()) for path in sorted(folder.glob("run/result-*.json"))]


def kinds(report):
    return {each["kind"] for each in report["notices"]}


def records(run):
    patterns = ("spec.yaml", "report.*", "metrics.jsonl", "tb/*", "ckpt/*/*/manifest.json", "set-*",
                "export/result.json")
    return {path: path.read_bytes() for each in patterns for path in run.glob(each)}


def test_changes_count_and_a_kill_after_them_changes_no_bit(workspace):
    spec = own_runs.write_spec(workspace, SCRIPT)
    own_runs.completed(spec)
    shutil.copytree(workspace / "run", workspace / "before")
    changed = {"steps": 15, "rate": 0.02, "thaw": 1, "seed": 2, "samples": 120, "ema": 1}
    report = own_runs.completed(spec, "--resume", LOCAL, arguments(**changed))
    a, b = results(workspace)
    assert sorted(a["read"] + b["read"]) == list(range(120))
    assert (a["thawed"], a["averaged"], a["rate"]) == (True, 9, pytest.approx(0.02 * 0.9**15))
    assert report["ledger"]["missing"] == report["ledger"]["duplicated"] == 0
    assert {"new_value_counts", "state_added", "data_changed", "sync_changed"} <= kinds(report)
    assert "saved_value_counts" not in kinds(report)

    shutil.rmtree(workspace / "run")
    (workspace / "before").rename(workspace / "run")
    killed = own_runs.completed(spec, "--resume", LOCAL, arguments(**changed, die=8))
    assert (workspace / "run/died").exists()
    assert (killed["weights_sha256"], results(workspace)) == (report["weights_sha256"], [a, b])


def test_local_steps_become_synchronous_inside_a_round(workspace):
    spec = own_runs.write_spec(workspace, SCRIPT, ranks=(2, 1))
    own_runs.failed(spec, LOCAL, arguments(steps=8, ema=1, fail=6))
    report = own_runs.completed(spec, "--resume", arguments(steps=8, ema=1, die=5))
    a, b = results(workspace)
    assert (a["moments"], a["average"]) == (b["moments"], b["average"])
    assert "sync_changed" in kinds(report)
    assert not {"weights_drifted", "data_changed", "new_value_counts"} & kinds(report)
    assert report["ledger"] == {"passes": 1, "missing": 0, "duplicated": 0}


def test_a_refused_resume_leaves_run_and_store_as_they_were(workspace, tools, monkeypatch):
    tools("store")
    run, store = workspace / "run", f"rclone://disk/{workspace}/store"
    monkeypatch.setenv("RCLONE_CONFIG", str(workspace / "rclone.conf"))
    monkeypatch.setenv("RCLONE_CONFIG_DISK_TYPE", "local")
    spec = own_runs.write_spec(workspace, SCRIPT, ranks=[1],
                               checkpoint={"every": 2, "to": [store]})
    own_runs.completed(spec)
    (run / "export/result.json").write_text("{}")       # each start removes it
    before = records(run)
    for code, *words in [(2, "--from", "4", arguments(width=5)),
                         (3, "--from", "2", arguments(rate="x")), (3, "train.steps=9")]:
        refused = own_runs.run(spec, "--resume", *words)
        assert refused.returncode == code and "as it was before" in refused.stderr, refused.stderr
        assert "own: failed" not in refused.stderr, refused.stderr
        assert "worker a/0: error:" not in refused.stderr, "the script has printed it"
        assert records(run) == before
    assert "own: completed" in harness.viaduct("status", run).stdout
    assert "step 6" in harness.viaduct("ckpt", "show", store).stdout

    assert kinds(own_runs.completed(spec, "--resume", arguments(steps=7))) == {"length_changed"}
    assert harness.events(run, "resumed")[-1]["step"] == 6
    assert "as it was" not in own_runs.failed(spec, "--resume", "--from", "6", "train.seed=2",
                                              arguments(steps=12, fail=10))


def test_a_hub_stays_completed_if_its_sites_refuse_a_resume(workspace):
    job = Hub(workspace, names="ab", worker={"program": str(SCRIPT)}, export=None)

    def start(*words):
        return [each.wait(own_runs.TIMEOUT_S) for each in (job.run(*words), *map(job.join, "ab"))]

    assert start() == [0, 0, 0], job.story()
    assert not job.notices("site_failed")
    before = records(job.dir)
    hub = job.run("--resume", arguments(steps=8, width=5))
    assert all(each.wait(own_runs.TIMEOUT_S) for each in list(map(job.join, "ab")))
    job.wait_for(lambda: "no site is left" in str(job.notices("site_failed")))
    harness.viaduct("stop", job.dir)
    hub.wait(own_runs.TIMEOUT_S)
    assert records(job.dir) == before, job.story()
    assert start("--resume", arguments(steps=8, thaw=1), "sync.between.mode=local")[0] == 0
    assert job.notices("new_value_counts") and job.notices("sync_changed")
