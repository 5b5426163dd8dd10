"""What the coordinator of an own-loop run decides and tells, with a script without PyTorch."""
import contextlib
import json
import os
import signal
import sqlite3
import subprocess

import browser
import harness
import own_runs
import pytest

SCRIPT = own_runs.HERE / "counting_script.py"


@pytest.fixture(autouse=True)
def without_pytorch(monkeypatch):
    """Each agent's spare process would import it."""
    monkeypatch.setenv("VIADUCT_SPARE", "off")


def lines(workspace):
    return harness.json_lines(workspace / "run/metrics.jsonl")


def kinds(report):
    return [notice["kind"] for notice in report["notices"]]


def status(workspace):
    result = harness.viaduct("status", workspace / "run", "--json")
    return json.loads(result.stdout) if result.returncode == 0 else {}


def hold_at(workspace, step, *words, **top):
    """Starts 12 steps, and returns when `step` is committed and the scripts wait."""
    spec = own_runs.write_spec(workspace, SCRIPT, 12, f"hold={step + 1}", *words, **top)
    process = harness.start(spec, workspace / "run", GO=str(workspace / "go"))
    harness.wait_for(lambda: harness.step_of(workspace / "run") == step, story=workspace / "run")
    return spec, process


def go_on(workspace, process):
    (workspace / "go").touch()
    _, terminal = process.communicate(timeout=own_runs.TIMEOUT_S)
    assert process.returncode == 0, terminal + harness.logs(workspace / "run")
    return harness.report(workspace / "run"), terminal


def kill(workspace, role):
    harness.kill_together([pid for pid, _ in harness.processes(workspace / "run", role)])


def test_a_run_tells_steps_values_and_notices_through_a_killed_coordinator(workspace):
    _, process = hold_at(workspace, 6)
    harness.wait_for(lambda: harness.report(workspace / "run").get("planned_steps") == 12)
    harness.wait_for(lambda: (status(workspace).get("checkpoint") or {}).get(
        "verified_sites") == ["a", "b"], every=0.1)
    kill(workspace, "coordinator")
    harness.wait_for(lambda: harness.events(workspace / "run", "restarted"))
    now = status(workspace)
    assert (now["step"], now["steps"], now["loss"]) == (6, 12, pytest.approx(1 / 6))
    assert (now["checkpoint"]["step"], now["checkpoint"]["verified_sites"]) == (4, ["a", "b"])
    report, terminal = go_on(workspace, process)
    assert [(line["step"], line["epoch"], line["samples"]) for line in lines(workspace)] == [
        (step, 1 + (step > 10), 6) for step in range(1, 13)]
    assert [line["values"] for line in lines(workspace)[:2]] == [{"square": 1}, {"square": 4}]
    assert lines(workspace)[-1]["values"] == {"square": 144, "eval_accuracy": 7}
    summary = harness.viaduct("status", workspace / "run").stdout
    assert "7.0000, as the script logged it" in summary and "eval loss" not in summary
    assert {key: report[key] for key in ("steps", "epochs", "samples", "batch", "ledger")} == {
        "steps": 12, "epochs": 1.2, "samples": 1012, "batch": 3,
        "ledger": {"passes": 2, "missing": 0, "duplicated": 1}}
    assert report["final"]["train_loss"] == pytest.approx((1 / 11 + 1 / 12) / 2)
    assert report["checkpoint"] == {"path": "ckpt/a/step-00000012", "step": 12, "replicas": 2,
                                    "verified_sites": ["a", "b"]}
    assert report["world"]["lanes"] is None
    assert len(report["weights_sha256"]) == 64
    assert kinds(report) == ["greeting", "partial_line"]    # the script's summary adds 1000
    assert terminal.count("from the script") == 1
    assert "\x1b" not in terminal
    with contextlib.closing(sqlite3.connect(workspace / "run/log/decisions.db")) as log:
        assert log.execute("PRAGMA user_version").fetchone() == (3,)


def test_the_file_that_a_site_waits_for_is_shown_and_is_no_notice(workspace):
    def shows(text):
        harness.wait_for(lambda: [site.get("waits_for") for site in status(workspace).get(
            "sites", ())] == [None, text], every=0.1)

    def say(text, shown):
        harness.wait_for(lambda: not (workspace / "go.wait").exists())
        (workspace / "text").write_text(text)
        (workspace / "text").rename(workspace / "go.wait")
        shows(shown)

    _, process = hold_at(workspace, 6, log={"mask": {"patient": "P[0-9]{8}"}})
    say("ä" * 200 + ".pt", "..." + "ä" * 60 + ".pt")
    say("", None)
    shown = '[patient]/?[2J "best".pt (37 % of 2.0 GB)'
    say('P12345678/\x1b[2J\n"best".pt (37 % of 2.0 GB)', shown)
    kill(workspace, "coordinator")
    harness.wait_for(lambda: harness.events(workspace / "run", "restarted"))
    shows(shown)
    for words in ["status"], ["top", "--once"]:
        assert f"site b waits for {shown}" in harness.viaduct(*words, workspace / "run").stdout
    kill(workspace, "ps")       # which restarts the ranks
    shows(None)
    report, _ = go_on(workspace, process)
    assert "best" not in json.dumps(report) + (workspace / "run/events.jsonl").read_text()


def test_steps_that_the_sites_repeat_are_cut_and_counted_as_lost(workspace):
    _, process = hold_at(workspace, 7)
    kill(workspace, "ps")   # with the sums goes all that this script has beside its checkpoints
    harness.wait_for(lambda: harness.events(workspace / "run", "went back"))
    report, _ = go_on(workspace, process)
    assert [line["step"] for line in lines(workspace)] == list(range(1, 13))
    assert sum(restart["lost_steps"] for restart in report["restarts"]) == 3


def test_a_stop_saves_the_committed_step_and_a_completed_run_can_get_longer(workspace):
    spec, process = hold_at(workspace, 6, "quiet")
    assert "step 6 " in harness.viaduct("status", workspace / "run").stdout
    assert harness.viaduct("stop", workspace / "run").returncode == 0
    report, _ = go_on(workspace, process)
    assert (report["status"], report["steps"], report["checkpoint"]["step"]) == ("stopped", 6, 6)
    assert [report[key] for key in ("planned_steps", "samples", "ledger", "batch")] == [None] * 4
    assert own_runs.completed(spec, "--resume", GO=str(workspace / "go"))["steps"] == 12
    report = own_runs.completed(spec, "--resume", "worker.args=[14, quiet]",
                                "sites=[{name: c, via: local, ranks: 1}]")
    assert [(line["step"], line["loss"]) for line in lines(workspace)] == [
        (step, None) for step in range(1, 15)]
    assert report["checkpoint"]["path"] == "ckpt/c/step-00000014"
    assert sorted(kinds(report)) == ["greeting", "samples_not_counted"]
    with browser.Browser(browser.find()) as page:
        page.open(workspace / "run/report.html")
        text = page.value("document.getElementById('page').innerText")
        assert page.complaints == []
    assert all(words in text for words in ("14 steps", "did not count the samples", "square"))
    assert not [line for line in text.splitlines()
                if any(word in line for word in ("NaN", "null", "lane", "undefined"))]


def test_a_failing_script_saves_first(workspace):
    spec = own_runs.write_spec(workspace, SCRIPT, 12, "fail")
    assert "the script gave up" in own_runs.failed(spec)
    checkpoint = harness.report(workspace / "run")["checkpoint"]
    assert (checkpoint["step"], checkpoint["verified_sites"]) == (5, ["a", "b"])


def visit(workspace, port):
    with (workspace / "visitor.txt").open("a") as terminal:
        return subprocess.Popen(
            [harness.PROGRAM, "join", f"127.0.0.1:{port}", "--site", "b", "--dir", workspace / "b",
             "--token", workspace / "run/state/tokens/b.token"], stderr=terminal,
            env=harness.environment(GO=str(workspace / "go")))


def test_the_others_wait_for_a_joined_site_and_then_say_that_they_go_on(workspace):
    port, = harness.free_ports(1)
    spec = own_runs.write_spec(
        workspace, SCRIPT, 12, "hold=7",
        coordinator={"listen": f"127.0.0.1:{port}", "address": f"127.0.0.1:{port}"},
        sites=[{"name": "a", "via": "local", "ranks": 1}, {"name": "b", "via": "join", "ranks": 1}])
    process = harness.start(spec, workspace / "run", GO=str(workspace / "go"))
    harness.wait_for(lambda: "running  step 0  waiting for b" in
                     harness.viaduct("status", workspace / "run").stdout, every=0.2)
    visitor = visit(workspace, port)
    harness.wait_for(lambda: harness.step_of(workspace / "run") == 6, story=workspace / "run")
    harness.wait_for(lambda: "from the script" in (workspace / "visitor.txt").read_text())
    visitor.kill()
    visitor.wait()
    harness.kill_all(workspace / "b")
    for pid in harness.script_ranks(workspace / "b", SCRIPT.name):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    harness.wait_for(lambda: "worker b/0" in     # by its lease
                     [event["who"] for event in harness.events(workspace / "run", "dead")])
    assert [(site["takes_part"], site["away"]) for site in status(workspace)["sites"]] == [
        (True, False), (True, True)]
    visitor = visit(workspace, port)
    harness.wait_for(lambda: not status(workspace)["sites"][1]["away"], every=0.2)
    assert not harness.events(workspace / "run", "lane lost")
    visitor.send_signal(signal.SIGINT)
    visitor.wait(timeout=own_runs.TIMEOUT_S)
    assert status(workspace)["sites"][1]["takes_part"]
    assert harness.viaduct("drain", workspace / "run", "--site", "b").returncode == 0
    harness.wait_for(lambda: harness.events(workspace / "run", "lane lost"))
    report, terminal = go_on(workspace, process)
    assert [line["samples"] for line in lines(workspace)] == [6] * 6 + [3] * 6
    assert {"lane_lost", "few_copies"} <= set(kinds(report))
    assert "smaller global batch" in terminal
    assert "(1 of 2 copies)" in terminal


def test_a_last_checkpoint_that_replaces_one_of_its_step_is_no_news(workspace):
    own_runs.completed(own_runs.write_spec(workspace, SCRIPT, 4, "twice"))
    assert [each["text"] for each in harness.events(workspace / "run", "checkpoint")] == [
        "saved at 2 of 2 sites"]
