"""The adapters end with their epochs whatever the ranks, and take other batches and new loaders."""
import json

import hf_runs
import own_runs
import pytest
from loop import forks


@pytest.fixture(scope="module")
def socket(frameworks):
    with forks.server(*hf_runs.MODULES[:3], "lightning", "warm_loop") as path, (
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


def test_more_epochs_let_a_trainer_go_on_that_stopped_early(socket, workspace):
    job = hf_runs.Job(socket, workspace, "hf_trainer_job.py", kind="classifier")
    arguments = {"eval_strategy": "steps", "eval_steps": 1, "metric_for_best_model": "loss"}
    first = own_runs.completed(job.spec("on", (1,), arguments={**arguments, "num_train_epochs": 2}))
    spec = job.spec("on", (2,), arguments={**arguments, "num_train_epochs": 3})
    report = own_runs.completed(spec, "--resume")
    assert report["steps"] > first["steps"] == 4
    assert "had 2 epochs and now has 3" in json.dumps(report["notices"])


def test_accelerate_reports_the_mean_loss_of_a_short_last_step(socket, workspace):
    script = workspace / "short.py"
    script.write_text("""import torch, viaduct
accelerator = viaduct.Accelerator(gradient_accumulation_steps=2, cpu=True)
model = torch.nn.Linear(1, 1)
model, optimizer, loader = accelerator.prepare(
    model, torch.optim.SGD(model.parameters(), 0.1), torch.utils.data.DataLoader(torch.ones(3, 1)))
for _ in accelerator.epochs(2):
    for x in loader:
        with accelerator.accumulate(model):
            accelerator.backward(0 * model(x).sum() + 3)
            optimizer.step()
            optimizer.zero_grad()
""")
    spec = own_runs.write_spec(workspace, forks.PRELOADED, socket, script, ranks=(1,))
    assert own_runs.completed(spec)["final"]["train_loss"] == 3


def test_lightning_reloads_its_data_also_after_a_kill(socket, workspace):
    report = own_runs.completed(own_runs.write_spec(
        workspace, forks.PRELOADED, socket, own_runs.HERE / "reloading_job.py", workspace))
    assert len(list(workspace.glob("kill-*"))) == 2
    assert json.loads((workspace / "b.json").read_text()) == [4] * 8 + [2] * 8
    assert report["ledger"] == {"passes": 4, "missing": 0, "duplicated": 0}
