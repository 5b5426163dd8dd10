"""The adapters end with their epochs whatever the ranks, and take other batches and new loaders."""
import json

import hf_runs
import own_runs
import pytest
from loop import forks


@pytest.fixture(scope="module")
def socket(frameworks):
    with forks.server(*hf_runs.MODULES[:3], "lightning") as path, (
            pytest.MonkeyPatch.context()) as patch:
        patch.setenv("VIADUCT_SPARE", "off")
        yield path


def test_a_trainer_that_resumes_with_more_ranks_ends_its_epochs(socket, workspace):
    job = hf_runs.Job(socket, workspace, "hf_trainer_job.py", kind="lm")
    arguments = {"logging_steps": 1, "gradient_accumulation_steps": 1}
    own_runs.completed(job.spec("more", (1,), arguments={**arguments, "num_train_epochs": 1}))
    spec = job.spec("more", (2,), arguments={**arguments, "num_train_epochs": 2})
    report = own_runs.completed(spec, "--resume")
    assert report["steps"] == 14 + 7
    assert report["ledger"] == {"passes": 2, "missing": 0, "duplicated": 7 * 8 - 53}
    logs = [line for line in job.result("more")["history"] if "learning_rate" in line][14:]
    assert [line["learning_rate"] for line in logs] == pytest.approx(
        [0.01 * left / 14 for left in range(7, 0, -1)])
    assert logs[-1]["epoch"] == 2


def test_lightning_reloads_its_data_also_after_a_kill(socket, workspace):
    report = own_runs.completed(own_runs.write_spec(
        workspace, forks.PRELOADED, socket, own_runs.HERE / "reloading_job.py", workspace))
    assert len(list(workspace.glob("kill-*"))) == 2
    assert json.loads((workspace / "b.json").read_text()) == [4] * 8 + [2] * 8
    assert report["ledger"] == {"passes": 4, "missing": 0, "duplicated": 0}
