"""The adapters for the Trainer and Accelerate: streams, stops, exports, and outside a run."""
import importlib
import json
import sys

import harness
import pytest

sys.path.append(str(harness.ROOT / "tests/loop"))
hf_runs, own_runs = map(importlib.import_module, ("hf_runs", "own_runs"))
Job, assert_close, assert_same = hf_runs.Job, hf_runs.assert_close, hf_runs.assert_same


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


def test_a_stream(trainer):
    job = trainer("stream", arguments={"max_steps": 7, "eval_strategy": "epoch"})
    assert_close(job.run("killed", faults=["b/0:step:2"]), job.torchrun(2))


def test_a_stream_of_shards(trainer):
    job = trainer("shards", arguments={"max_steps": 9})
    assert_same(job.run("killed", faults=["b/0:step:3", "a/0:step:4"]), job.run("whole"))
    assert job.report["ledger"]["duplicated"] == 0


def test_stop_and_resume_with_local_steps(trainer, workspace):
    job = trainer("lm", arguments={"eval_strategy": "steps", "eval_steps": 5})
    top = {"sync": {"between": {"mode": "local", "every": 3, "growth": 0}}}
    found = job.run("whole", top=top)
    losses = [line["eval_loss"] for line in found["history"] if "eval_loss" in line]
    assert losses[-1] < losses[0]
    spec = job.spec("stopped", top=top, faults=["b/0:step:6:hold"])
    process = harness.start(spec, spec.parent / "run")
    harness.wait_for((spec.parent / "fault-0").exists, own_runs.TIMEOUT_S)
    harness.viaduct("stop", spec.parent / "run")
    process.communicate(timeout=own_runs.TIMEOUT_S)
    assert harness.report(spec.parent / "run")["status"] == "stopped"
    own_runs.completed(job.spec("stopped", top=top, checkpoint=True), "--resume")
    assert_same(job.result("stopped"), found)


def test_export_and_plan(trainer, accelerate, workspace):
    for name, job, steps in (("trainer", trainer("lm"), 8), ("accelerate", accelerate, 12)):
        top = {"export": {"to": ["safetensors"]}}
        job.run(name, top=top)
        assert (workspace / name / "run/export/float/model.safetensors").exists()
        done = harness.viaduct("plan", job.spec(name, top=top), "--json",
                               timeout=own_runs.TIMEOUT_S)
        plan = json.loads(done.stdout)
        assert plan["steps"] == job.report["steps"] == steps, plan["reasons"]
    assert (workspace / "trainer/run/export/float/config.json").exists()


def test_outside_a_run_the_changed_scripts_train_as_before(trainer, accelerate):
    for job in (trainer("lm"), accelerate):
        assert_same(job.torchrun(2, plain=False), job.torchrun(2))


def test_each_site_precomputes_the_references_of_dpo(trainer):
    job = trainer("dpo")
    assert job.run("whole")["history"][-1] == job.result("whole", "b0")["history"][-1] > 0
