"""The report and the metrics agree with the script's own log, whatever has happened to the run."""
import hashlib
import shutil
import statistics
import struct

import harness
import overlap_runs
import own_runs
import pytest
from takeover_runs import Lost, kill_all
from test_own_launchers import Job

pytestmark = pytest.mark.usefixtures("forked")
SCRIPT = own_runs.HERE / "records_job.py"
WHOLE = {"passes": 3, "missing": 0, "duplicated": 0}


def check_lines(run, gates, after=0, last_steps=(9, 10, 11)):
    """Each line has the mean loss of its steps, as the script computed them last."""
    logged = dict(map(str.split, (gates / "losses-a").read_text().splitlines()))
    lines = harness.json_lines(run / "metrics.jsonl")
    for line in lines:
        losses = [float(logged[str(step + 1)]) for step in range(after, line["step"])]
        assert line["loss"] == pytest.approx(statistics.mean(losses)), line
        after = line["step"]
    assert after == 11
    last_epoch = [float(logged[str(step)]) for step in last_steps]
    assert harness.report(run)["final"]["train_loss"] == pytest.approx(statistics.mean(last_epoch))
    return lines


def test_a_takeover_that_goes_back_and_is_stopped(workspace, monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    job = Lost(workspace, (8, 9, 10), "a", export=None, checkpoint={"every": "5 steps"},
               worker={"program": str(SCRIPT), "args": [str(workspace / "gates")]})
    hub, _ = job.run(), job.join("a")
    job.wait_for(lambda: job.mirror("a") == 7 and harness.events(job.dir, "checkpoint"))
    assert "measured_from_step" not in harness.report(job.dir)
    seals = job.seals()
    job.lose_hub(hub)
    kill_all(workspace / "a")
    for path in seals:
        path.unlink(missing_ok=True)
    job.release(8)
    hub = job.take_over("a")
    job.at(9, "a")
    job.ends(job.start("stop", job.dir))
    job.ends(hub)
    stopped = harness.report(job.dir)
    assert (stopped["steps"], stopped["samples"], stopped["batch"]) == (8, 16, 2)
    assert stopped["ledger"]["passes"] == 2 and "after step 5" in job.notices("partial_loss")[0]

    job.release(9)      # step 10 is saved, but no exchange has told its loss
    hub = job.start("takeover", workspace / "a")
    job.wait_for(lambda: harness.events(job.dir, "checkpoint")[-1]["step"] == 10)
    job.ends(job.start("stop", job.dir))
    job.ends(hub)
    job.release(10)
    job.ends(job.start("takeover", workspace / "a"))
    report = harness.report(job.dir)
    assert (report["steps"], report["samples"], report["ledger"]) == (11, 24, WHOLE)
    assert (report["measured_from_step"], report["wan"]["rounds"]) == (5, None)
    assert report["state_sha256"] == hashlib.sha256(struct.pack("<f", 3)).hexdigest()
    assert len(check_lines(job.dir, job.gates, after=5)) == 6
    assert "partial_loss" not in [each["kind"] for each in report["notices"]]


def test_a_line_that_spans_two_epochs_and_a_skipped_last_batch(workspace, monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    spec = own_runs.write_spec(workspace, SCRIPT, workspace,
                               checkpoint={"every": "11 steps", "ram_every": 5})
    assert own_runs.completed(spec)["samples"] == 48
    lines = check_lines(workspace / "run", workspace)
    assert [(line["step"], line["samples"]) for line in lines] == [(5, 20), (10, 20), (11, 8)]


def test_repeated_rounds_of_local_steps_replace_their_lines(workspace, monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    spec = own_runs.write_spec(workspace, SCRIPT, workspace, checkpoint={"every": "4 steps"},
                               sync={"between": {"mode": "local", "every": 2, "growth": 0}})
    run, reports = workspace / "run", []
    for target, words in (1, ()), (2, ("--resume", "--from", 4)), (3, ("--resume",)):
        (workspace / "target").write_text(str(target))
        (workspace / "means").write_text("4" * (target == 1))     # that gives step 4 a line
        if target == 3:     # nobody has asked for this way back
            (run / "report.json").unlink()
            for folder in (*run.glob("ckpt/*/step-*08"), *run.glob("ckpt/*/step-*11")):
                shutil.rmtree(folder)
        reports.append(own_runs.completed(spec, *words))
        # A round counts by its samples, and the last has a skipped batch.
        lines = check_lines(run, workspace, last_steps=(9, 10, 11, 11))
        assert {line["values"]["target"] for line in lines if line["step"] > 4} == {target}
        assert [line["samples"] for line in lines if line["step"] in (4, 6)] == [4, 8]
        assert (reports[-1]["samples"], reports[-1]["ledger"]) == (48, WHOLE)
        assert "measured_from_step" not in reports[-1]
    assert reports[1]["step_seconds"]["steps"] >= reports[0]["step_seconds"]["steps"]


def test_a_round_that_a_resume_makes_longer_tells_no_step_twice(workspace, monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    job = Job(workspace, [{"name": "a"}, {"name": "b"}], (2,), export=None,
              sync={"between": {"mode": "local", "every": 2, "growth": 0}},
              worker={"program": str(SCRIPT), "args": [str(workspace / "gates")]})
    run = job.run()
    job.wait_for(lambda: len(list(job.gates.glob("at-2-*"))) == 2)
    job.ends(job.start("stop", job.dir))
    job.ends(run)
    job.release(2)
    job.ends(job.run("--resume", "sync.between.every=4"))
    lines = harness.json_lines(job.dir / "metrics.jsonl")
    assert [(line["step"], line["samples"]) for line in lines[:2]] == [(2, 8), (3, 4)]


@pytest.mark.parametrize(("mode", "lost", "hold"), [
    ("local", "b", 4), ("sync", "b", 4), ("sync", "b", 6), ("local", "b", 3),
    pytest.param("local", "", 4, marks=pytest.mark.full)])
def test_a_notice_names_the_site_that_a_line_lacks(workspace, monkeypatch, mode, lost, hold):
    """The run stops after step `hold`. Only a later step tells the losses of step 4.

    After step 3 it saves the first round unmerged. So b's 4 samples of it are computed twice.
    """
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    between = {"mode": "local", "every": 2, "growth": 0} if mode == "local" else {}
    job = Job(workspace, [{"name": "a"}, {"name": "b"}], (hold, 9), export=None,
              sync={"between": between}, checkpoint={"every": "4 steps", "ram_every": 1},
              worker={"program": str(SCRIPT), "args": [str(workspace / "gates")]})
    run = job.run()
    job.wait_for(lambda: len(list(job.gates.glob(f"at-{hold}-*"))) == 2
                 and (hold < 4 or harness.events(job.dir, "checkpoint")))
    job.ends(job.start("stop", job.dir))
    job.ends(run)
    if lost:
        shutil.rmtree(job.dir / "ckpt" / lost)
    job.release(hold)
    run = job.run("--resume", *(("--from", 4) if hold >= 4 else ()))
    job.wait_for(lambda: len(list(job.gates.glob("at-9-*"))) == 2)
    # The ranks tell all their notices to the next coordinator.
    harness.kill_together([pid for pid, _ in harness.processes(job.dir, "coordinator")])
    job.release(9)
    job.ends(run)
    report, lines = harness.report(job.dir), harness.json_lines(job.dir / "metrics.jsonl")
    told = [each["text"] for each in report["notices"] if each["kind"] == "partial_line"]
    assert (report["samples"], report["ledger"]) == (48, WHOLE)
    if lost and hold == 4:
        assert sum(line["samples"] for line in lines) < 48
        assert len(told) == 2 and "samples of b up to step 4" in told[0]
        assert "the report has 48. A line can lack" in told[1] and told[1] in job.output.read_text()
    elif hold == 3:
        assert sum(line["samples"] for line in lines) == 52
        assert len(told) == 1 and "has 52 samples, and the report has 48" in told[0]
    else:
        assert sum(line["samples"] for line in lines) == 48 and not told


@pytest.mark.parametrize(("loop", "local"), [
    ("epochs", None), ("steps", None), ("gradients", None),
    ("further", {}), ("steps", {"overlap": 1}), ("gradients", {}),
    *(pytest.param(*each, marks=pytest.mark.full) for each in [
        ("epochs", {}), ("further", None), ("further", {"overlap": 1})])])
def test_the_batch_of_a_break_counts_only_if_it_is_trained(workspace, monkeypatch, loop, local):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    sites = "a" if local is None else "ab"
    keys = {} if local is None else {
        "sync": {"between": {"mode": "local", "every": 4, "growth": 0, **local}}}
    job = Job(workspace, [{"name": name} for name in sites], (), export=None, **keys,
              worker={"program": str(own_runs.HERE / "break_job.py"), "args": [loop, 3]})
    longer = 5 + (loop == "gradients")      # step 4 applies those of the first run's last batch
    for batches, more in (3, ()), (longer, ("--resume", f"worker.args=[{loop}, 5]")):
        job.ends(job.run(*more))
        report, lines = harness.report(job.dir), harness.json_lines(job.dir / "metrics.jsonl")
        assert report["samples"] == 2 * len(sites) * batches
        assert sum(line["samples"] for line in lines) == report["samples"]
        assert "partial_line" not in str(report["notices"])


def report_after_break(workspace, args, program="break_job.py", **keys):
    job = Job(workspace, [{"name": "a"}, {"name": "b"}], (), export=None, **keys,
              sync={"between": {"mode": "local", "every": 3, "growth": 0}},
              worker={"program": str(own_runs.HERE / program), "args": args})
    job.ends(job.run())
    report, lines = harness.report(job.dir), harness.json_lines(job.dir / "metrics.jsonl")
    assert sum(line["samples"] for line in lines) == report["samples"]
    return report


@pytest.mark.full
def test_no_source_counts_the_batch_of_a_break(workspace):
    sources = [{"name": name, "share": 0.5} for name in "xy"]
    report = report_after_break(workspace, ["sources", 5], data={"sources": sources})
    assert report["samples"] == 20
    assert [each["sites"] for each in report["sources"]] == [{"a": 5, "b": 5}] * 2


@pytest.mark.parametrize("between", [{}, {"mode": "local", "every": 3, "growth": 0}],
                         ids=["sync", "local"])
@pytest.mark.parametrize(("kind", "batches"), [      # by the length of the run
    ("ahead", {16: 16}), ("ahead_steps", {5: 5}), ("rest", {1: 10, 2: 22}), ("merge", {1: 8}),
    ("sources", {5: 5, 7: 7})])
def test_only_trained_batches_count_at_the_end(workspace, monkeypatch, kind, batches, between):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    sources = {"data": {"sources": [{"name": name, "share": 0.5} for name in "xy"]}}
    program, keys = ("break_job.py", sources) if kind == "sources" else ("untrained_job.py", {})
    spec = own_runs.write_spec(workspace, own_runs.HERE / program, sync={"between": between},
                               **keys)
    for resumes, (length, trained) in enumerate(batches.items()):
        report = own_runs.completed(spec, *["--resume"] * resumes,
                                    f"worker.args=[{kind}, {length}]")
        lines = harness.json_lines(workspace / "run/metrics.jsonl")
        assert sum(line["samples"] for line in lines) == report["samples"] == 4 * trained
        if keys:
            assert [each["samples"] for each in report["sources"]] == [2 * trained] * 2
        if kind == "ahead_steps" and not between:
            assert {line["samples"] for line in lines} == {4}


@pytest.mark.parametrize(("epochs", "batches"), [(1, 5), (2, 16)])
def test_a_skipped_batch_is_not_taken_for_one_read_ahead(workspace, forked, epochs, batches):
    spec = own_runs.write_spec(workspace, own_runs.HERE / "untrained_job.py", "skip", epochs)
    assert own_runs.completed(spec)["samples"] == 4 * batches


@pytest.mark.full
def test_no_seal_counts_the_batch_of_a_break(workspace):
    assert report_after_break(workspace, ["loops", 5], checkpoint={"ram_every": 1})["samples"] == 20
    assert (workspace / "run/killed").exists()


@pytest.mark.full
def test_a_rollback_point_does_not_count_the_batch_of_a_break(workspace):
    report = report_after_break(workspace, ["steps", 20], train={"on_spike": "rollback"})
    assert report["samples"] == 80


@pytest.mark.full
def test_a_dropped_last_round_does_not_skip_the_batch_of_a_break(workspace):
    report = report_after_break(workspace, ["further", 5, "b"])
    assert (report["samples"], report["ledger"]["skipped"]) == (20, 4)


@pytest.mark.full
def test_the_batch_on_which_lightning_ends_an_epoch_does_not_count(frameworks, workspace):
    assert report_after_break(workspace, [], "lightning_break_job.py")["samples"] == 20


@pytest.mark.full
def test_a_dropped_round_skips_the_batch_of_an_earlier_break(workspace, monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    job = Job(workspace, [{"name": "a"}, {"name": "b"}], (), export=None,
              sync={"between": {"mode": "local", "every": 3, "growth": 0}},
              worker={"program": str(own_runs.HERE / "break_job.py"), "args": ["gradients", 3]})
    job.ends(job.run())
    job.ends(job.run("--resume", "worker.args=[gradients, 8, b]"))
    assert harness.report(job.dir)["ledger"]["skipped"] == 2 * (3 + 1)


@pytest.mark.full
def test_the_untrained_batch_of_a_rank_that_is_gone_does_not_count(workspace, monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    job = Job(workspace, [{"name": "a", "ranks": 2}], (), export=None,
              worker={"program": str(own_runs.HERE / "break_job.py"), "args": ["gradients", 3]})
    job.ends(job.run())
    job.ends(job.run("--resume", "worker.args=[gradients, 5]", "sites.0.ranks=1"))
    report, lines = harness.report(job.dir), harness.json_lines(job.dir / "metrics.jsonl")
    assert sum(line["samples"] for line in lines) == report["samples"] == 2 * (2 * 3 + 1 + 2)


def test_a_resume_with_more_ranks_counts_the_open_round(workspace, monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    spec = overlap_runs.rows_spec(workspace, "map", "holds:10", overlap=0)
    overlap_runs.stop(spec, overlap_runs.start_until(spec, "fault"))
    report = own_runs.completed(spec, "--resume", "sites.0.ranks=2")
    lines = harness.json_lines(workspace / "run/metrics.jsonl")
    assert sum(line["samples"] for line in lines) == report["samples"] == 120


def test_a_checkpoint_before_a_meeting_tells_no_step_twice(workspace, monkeypatch):
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    job = Lost(workspace, (5,), "b", {"name": "a", "ranks": 1}, export=None,
               coordinator={"door": "a"}, checkpoint={"every": "8 steps"},
               sync={"between": {"mode": "local", "every": 20, "growth": 0, "wait": "10m"}},
               worker={"program": str(SCRIPT), "args": [str(workspace / "gates")]})
    run = job.run()
    job.at(5, "a")
    late = job.join("b")        # it enters after step 8, which ends the first epoch
    job.enters("b")
    job.release(5)
    job.ends(run)
    job.ends(late)
    run = job.run("--resume", "--from", 8, "sync.between.wait=1s")
    job.gives_up("b", hub=False)
    job.ends(run)
    lines = harness.json_lines(job.dir / "metrics.jsonl")
    assert 8 in [line["step"] for line in lines]
    assert sum(line["samples"] for line in lines) == harness.report(job.dir)["samples"] == 48


@pytest.mark.parametrize("rows", [27, 13])
def test_a_new_site_may_begin_with_a_short_step(workspace, monkeypatch, rows):
    """A whole round after it would reach the end of 27 rows, and a whole step that of 13."""
    monkeypatch.setenv("VIADUCT_SPARE", "off")
    job = Lost(workspace, (2,), "b", {"name": "a", "ranks": 1}, export=None,
               coordinator={"door": "a"},
               sync={"between": {"mode": "local", "every": 5, "growth": 0, "wait": "10m"}},
               worker={"program": str(own_runs.HERE / "position_job.py"),
                       "args": [str(workspace / "gates"), rows]})
    run = job.run()
    job.at(2, "a")
    job.join("b")       # it enters after step 5
    job.enters("b")
    job.release(2)
    job.ends(run)
    report = harness.report(job.dir)
    assert (report["samples"], report["ledger"]) == (rows, {**WHOLE, "passes": 1})
    assert len(job.notices("short_step")) == (rows == 27)
