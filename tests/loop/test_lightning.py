"""LightningStrategy against DDP under torchrun. tests/long/test_lightning_runs.py has more."""
import importlib

import lightning_runs
import own_runs
import pytest
import torch
from loop import forks
from torch.utils.data import DataLoader, TensorDataset


@pytest.fixture(scope="module")
def path(frameworks):
    with forks.path(*lightning_runs.MODULES) as made:
        yield made


def test_two_sites_with_kills_compute_what_ddp_computes(path, workspace, tmp_path, monkeypatch):
    wanted = lightning_runs.oracle(tmp_path, "classifier", ranks=2)["classifier"]
    assert (wanted["epochs"], wanted["steps"]) == (3, 10), "it stops early, inside an epoch"
    monkeypatch.setenv("PATH", path)
    report, found = lightning_runs.trained(workspace, "classifier", ranks=(1, 1), faults=[
        "b/0:validation:2", "a/0:forward:7", "b/0:end:8"])
    lightning_runs.assert_near(found, wanted, ranks=2)
    assert (report["steps"], report.get("notices") or []) == (10, [])


def test_a_later_site_has_a_rank_0_of_its_own(path, workspace, monkeypatch):
    monkeypatch.setenv("PATH", path)
    script = own_runs.HERE / "lightning_zero_job.py"
    notices = own_runs.completed(own_runs.write_spec(workspace, script, workspace))["notices"]
    assert [notice["kind"] for notice in notices] == ["collective_spans_site"]
    assert "the broadcast at lightning_zero_job.py:" in notices[0]["text"]
    first, later = (torch.load(file)["optimizer_states"][0]["state"]
                    for file in workspace.glob("out-?/checkpoints/*.ckpt"))
    assert len(first) == 2
    torch.testing.assert_close(later, first)


@pytest.fixture
def fit(frameworks, root, tmp_path, monkeypatch):
    """Trains alone, in this process."""
    monkeypatch.syspath_prepend(root / "python")
    job = importlib.import_module("lightning_job")

    def call(module=None, data=None, strategy=None, ckpt_path=None, **options):
        job.L.seed_everything(5, verbose=False)
        module = module or job.Classifier("train_loss")
        trainer = job.L.Trainer(**{
            "strategy": strategy or job.viaduct.LightningStrategy(), "accelerator": "cpu",
            "max_epochs": 2, "default_root_dir": tmp_path, "logger": False,
            "enable_progress_bar": False, "enable_model_summary": False, **options})
        trainer.fit(module, data or DataLoader(TensorDataset(job.X, job.Y), 60),
                    ckpt_path=ckpt_path)
        return trainer

    call.job, environment = job, dict(job.os.environ)
    yield call
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()
    job.os.environ.clear()
    job.os.environ.update(environment)


def test_alone_it_trains_as_ddp_does_and_the_trainer_still_validates(fit):
    trainer, wanted = fit(), fit(strategy="ddp")
    torch.testing.assert_close(trainer.lightning_module.state_dict(),
                               wanted.lightning_module.state_dict(), rtol=0, atol=0)
    data = DataLoader(TensorDataset(fit.job.X, fit.job.Y), 60)
    assert trainer.validate(dataloaders=data, ckpt_path="best", verbose=False) == wanted.validate(
        dataloaders=data, ckpt_path="best", verbose=False)
    with pytest.raises(ValueError, match="has trained before"):
        trainer.fit(trainer.lightning_module, data)
    with pytest.raises(ValueError, match="load_from_checkpoint"):
        fit(ckpt_path=trainer.checkpoint_callback.best_model_path)


def test_what_cannot_work_is_refused_before_the_first_step(fit):
    job = fit.job
    data = DataLoader(TensorDataset(job.X, job.Y), 60)

    class Fetching(job.Classifier):
        def training_step(self, dataloader_iter):
            raise AssertionError

    for way_out, options in {
            "in batches": {"val_check_interval": "00:00:01:00"},
            "whole data set": {"use_distributed_sampler": False},
            "Use WeightAveraging": {"callbacks": job.L.callbacks.StochasticWeightAveraging(0.1)},
            "without this strategy": {"callbacks": job.L.callbacks.LearningRateFinder()},
            "StackDataset": {"data": {"a": data, "b": data}},
            "Give Lightning a torch.utils.data.DataLoader": {"data": range(3)},
            "instead of taking dataloader_iter": {"module": Fetching()}}.items():
        with pytest.raises((ValueError, TypeError), match=way_out):
            fit(**options)
