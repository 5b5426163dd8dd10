"""viaduct.adapt and viaduct.Accelerator against the unchanged scripts under torchrun."""
import json

import hf_runs
import own_runs
import pytest
from hf_runs import Job, assert_close, assert_same

BEST = {"num_train_epochs": 5, "eval_strategy": "steps", "eval_steps": 2, "save_strategy": "steps",
        "save_steps": 2, "save_total_limit": 1, "load_best_model_at_end": True,
        "metric_for_best_model": "loss", "eval_on_start": True,
        "lr_scheduler_type": "reduce_lr_on_plateau", "lr_scheduler_kwargs": {"patience": 0}}


@pytest.fixture(scope="module")
def socket(frameworks):
    with hf_runs.preloading() as path:
        yield path


@pytest.fixture
def trainer(socket, workspace):
    return lambda kind, **options: Job(socket, workspace, "hf_trainer_job.py", kind=kind, **options)


@pytest.fixture
def accelerate(socket, workspace):
    return Job(socket, workspace, "hf_accelerate_job.py")


def test_language_model_at_sites_of_two_ranks_and_one(trainer):
    """With padding, a short last group, clipping, an overflow, and evaluation after epochs."""
    job = trainer("lm", overflows=True, arguments={
        "eval_strategy": "epoch", "warmup_steps": 2, "include_num_input_tokens_seen": "all",
        "num_train_epochs": 2.3})
    found = job.run("whole", (2, 1))
    assert_close(found, job.torchrun(3))
    assert (job.report["steps"], job.notices()) == (7, ["samples_repeated"])
    assert_same(job.run("killed", (2, 1), faults=["a/1:substep:1", "b/0:evaluation:3"]), found)


def test_early_stopping_and_the_best_model_through_kills(trainer, workspace):
    job = trainer("classifier", arguments=BEST)
    found = job.run("shared")
    assert_close(found, job.torchrun(2))
    assert found["best"] < len(found["steps"]) < 20
    kills = ["b/0:evaluation:2", "a/0:save:4", "b/0:step:4", "a/0:end:0"]
    assert_same(job.run("apart", apart=True, faults=kills), found)
    for folder in ("shared/out", "apart/out-a", "apart/out-b"):
        assert [path.name for path in (workspace / folder).iterdir() if path.is_dir()] == [
            f"checkpoint-{found['best']}"]
        assert (workspace / folder / "model.safetensors").read_bytes() == (
            workspace / folder / f"checkpoint-{found['best']}/model.safetensors").read_bytes()
        pickled = (workspace / folder / "training_args.bin").read_bytes()
        assert b"viaduct.loop" not in pickled and b"viaduct.integrations" not in pickled
        assert b"viaduct.common" not in pickled


def test_trl_with_packing_and_lora(trainer):
    job = trainer("sft", arguments={"max_steps": 7})
    assert_close(job.run("killed", faults=["b/0:step:4"]), job.torchrun(2))
    assert "state_started_again" not in job.notices()


def test_accelerate(accelerate):
    found = accelerate.run("whole", (2, 1))
    assert_close(found, accelerate.torchrun(3))
    kills = ["b/0:batch:3", "a/1:evaluation:0", "a/0:batch:5", "b/0:evaluation:2"]
    assert_same(accelerate.run("killed", (2, 1), faults=kills), found)
    assert "state_started_again" not in accelerate.notices()


def test_fsdp_loads_the_weights_at_each_site(socket, workspace):
    job = Job(socket, workspace, "hf_fsdp_job.py", kind="accelerate")
    first = job.run("whole", (1, 2))
    for rank in "a0", "b0", "b1":
        found = job.result("whole", rank)
        assert (found["prepared"], found["loaded"]) == (first["made"], first["given"])
        assert found["is_main"] == (rank == "a0")


def test_a_trainer_with_fsdp_fills_each_folder_once(socket, workspace):
    job = Job(socket, workspace, "hf_fsdp_job.py", kind="trainer")
    found = job.run("apart", (1, 2), apart=True, faults=["b/1:step:3"])
    assert_close(found, job.torchrun(3))
    assert len(list(workspace.glob("apart/out-?/checkpoint-?/optimizer.bin"))) == 4
    assert_same(job.run("shared", (1, 2), files="SHARDED_STATE_DICT"), found)
    shards = workspace.glob("shared/out/checkpoint-4/*/*.distcp")
    assert [path.name for path in shards] == ["__0_0.distcp"] * 2, "of site a's only rank"


@pytest.mark.parametrize(("mistake", "reason"), [
    ("double", "double precision"), ("gather", "before the first batch"),
    pytest.param("backward", "only this rank has", marks=pytest.mark.full),
    pytest.param("state", "cannot save", marks=pytest.mark.full)])
def test_refusals_below_accelerate_name_the_other_mode(accelerate, mistake, reason):
    said = own_runs.failed(accelerate.spec("refused", mistake=mistake))
    assert reason in said and "`parallel: torchrun`" in said


@pytest.mark.parametrize(("mistake", "way_out"), [
    ("range", "for epoch in accelerator.epochs(N)"), ("count", "accelerator.enumerate(loader)"),
    ("schedule", "register_for_checkpointing"), ("end", "without accelerator.end_training()")])
def test_accelerate_refuses_what_a_restart_would_change(accelerate, mistake, way_out):
    assert way_out in own_runs.failed(accelerate.spec("refused", mistake=mistake))


def test_the_trainer_refuses_with_the_way_out(socket, trainer, workspace):
    answers = json.loads(own_runs.torchrun(
        1, hf_runs.PRELOADED, socket, own_runs.HERE / "hf_refusals.py", workspace))
    assert len(answers) == 8
    assert {words: text for words, text in answers.items() if words not in text} == {}
    assert "this run is new" in own_runs.failed(trainer("lm").spec("new", checkpoint=True))


def test_a_site_leaves_in_a_step_and_in_an_evaluation_and_comes_back(trainer):
    job = trainer("classifier", apart=True, arguments={**BEST, "eval_steps": 3, "save_steps": 3})
    found = job.run("lost", top={"sync": {"between": {"wait": "10m"}}},
                    faults=["b/0:substep:1:forget", "b/0:evaluation:6:forget"])
    assert job.notices().count("global_batch_changed") == 2
    assert {line["eval_count"] for line in found["history"] if "eval_count" in line} == {19}
    assert found["steps"] == list(range(len(found["steps"])))
    assert job.result("lost", "b0")["best"] == found["best"] < len(found["steps"])


def test_a_break_ends_the_run_at_end_training(accelerate):
    assert len(accelerate.run("early", last=0)["losses"]) == 1
    assert accelerate.report["steps"] == 4
