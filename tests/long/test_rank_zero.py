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


def test_lightning_logs_and_saves_without_the_first_site(frameworks, workspace):
    job = Hub(workspace, export=None, sync=None,
              worker={"program": str(JOB), "args": [str(workspace), "lightning"]})
    hub = job.run()
    job.ends(job.join("cloud"))
    job.ends(hub)
    assert len(job.notices("rank_0_away")) == 1
    assert (workspace / "done").read_text() == "zero cloud\n"
    assert "train_loss" in next(workspace.rglob("metrics.csv")).read_text()
