"""In each framework, one process of the sites that train is rank 0."""
import sys

import harness

sys.path.append(str(harness.ROOT / "tests/loop"))
import own_runs
from hub_runs import Hub

JOB = own_runs.HERE / "rank_zero_job.py"


def test_a_trainer_has_one_writer_from_its_first_callback(frameworks, workspace):
    report = own_runs.completed(own_runs.write_spec(workspace, JOB, workspace, "trainer"))
    assert sorted((workspace / "done").read_text().splitlines()) == [
        "last b", "main a", "should_save a"]
    assert [notice["kind"] for notice in report["notices"]] == ["size_counts_site"]
    assert "total_train_batch_size: 16" in (workspace / "out/README.md").read_text()


def test_a_site_sets_up_its_main_process_before_it_takes_that_part(frameworks, workspace):
    report = own_runs.completed(own_runs.write_spec(workspace, JOB, workspace, "accelerate"))
    assert (workspace / "done").read_text() == "0 a\n1 b\n"
    assert (workspace / "run/log/worker-b-0.out").read_text().count("starts again") == 1
    assert not list(workspace.glob("run/state/first-*"))        # a resume may have site a again
    assert report["ledger"]["missing"] == 0


def test_lightning_finds_its_best_model_after_a_restart_in_another_folder(frameworks, workspace):
    own_runs.completed(own_runs.write_spec(workspace, JOB, workspace, "chdir", ranks=(1,)))
    assert (workspace / "done").read_text() == "killed a\nzero a\n"


def test_lightning_logs_and_saves_without_the_first_site(frameworks, workspace):
    job = Hub(workspace, export=None, sync=None,
              worker={"program": str(JOB), "args": [str(workspace), "lightning"]})
    hub = job.run()
    job.ends(job.join("cloud"))
    job.ends(hub)
    assert len(job.notices("rank_0_away")) == 1
    assert (workspace / "done").read_text() == "zero cloud\n"
    assert "train_loss" in next(workspace.rglob("metrics.csv")).read_text()


def test_a_resume_forgets_that_a_site_was_about_to_be_the_first(workspace):
    spec = own_runs.write_spec(workspace, own_runs.HERE / "untrained_job.py", "rest", 1, ranks=(1,))
    own_runs.completed(spec)
    (mark := workspace / "run/state/first-b").touch()
    own_runs.completed(spec, "--resume", "worker.args=[rest, 2]")
    assert not mark.exists()
