"""An export fails before the training, and an adapter gives it what the trainer has."""
import json
import os
import sys
from pathlib import Path

import forks
import harness
import own_runs
import pytest
import torch

from viaduct.compress import offered
from viaduct.compress.needs import ExportError, outlasts_training
from viaduct.loop.checks.late_export import late_line

pytestmark = pytest.mark.usefixtures("trial")
FULL = pytest.mark.full
HUB = {"sites": [{"name": "hub", "ranks": 0}, {"name": "a", "via": "join"}],
       "coordinator": dict.fromkeys(("address", "listen"),
                                    f"127.0.0.1:{harness.free_ports(1)[0]}")}


@pytest.fixture(scope="module")
def path(frameworks):
    with forks.path("onnxscript", "transformers.trainer",
                    "transformers.models.gpt2.modeling_gpt2") as made:
        yield made


@pytest.fixture
def trial(monkeypatch, path):
    monkeypatch.delenv("VIADUCT_EXPORT_TRIAL")
    monkeypatch.setenv("PATH", path)
    monkeypatch.setenv("VIADUCT_OVERLAY", "off")        # a fork is outside of its namespace


def spec_in(folder, *words, ranks=(1,), **top):
    return own_runs.write_spec(folder, None, ranks=ranks, **top, worker={
        "program": str(own_runs.HERE / "trial_job.py"), "args": words, "folder": str(folder)})


@pytest.mark.parametrize(("word", "top", "cause"), [
    ("sound", {"export": {"to": ["huggingface"]}, **HUB}, "need a model of transformers"),
    ("large", {"export": {"to": ["huggingface"]}}, "need a model of transformers"),
    ("scaled", {"export": {"to": ["onnx"]}}, "run.export(inputs="),
    ("blind", {"export": {"quantize": {}}}, "replaced by noise"),
    pytest.param("sound", {"export": {"quantize": {"skip": ["haed"]}}}, "the name 'haed'",
                 marks=FULL)])
def test_a_fault_leaves_no_run_and_no_file(workspace, word, top, cause):
    spec = spec_in(workspace / "job", "own", word, **top)
    said = own_runs.failed(spec)
    assert "the training has not begun" in said and cause in said, said
    assert list(spec.parent.iterdir()) == [spec]


def test_the_trial_of_a_resume_and_of_a_second_version(workspace):
    export = {"registry": str(workspace / "models")}
    spec = spec_in(workspace / "first", "own", "late-file", ranks=(1, 1), export=export)
    done = own_runs.run(spec)
    assert done.returncode == 0 and "the export may fail" in done.stderr, done.stderr
    assert (spec.parent / "starts").read_text().split() == ["2", "2", "1"]
    assert "after the loop" not in done.stderr
    report = harness.report(spec.parent / "run")
    assert "need a model of transformers" in own_runs.failed(
        spec, "--resume", "train.epochs=2", "worker.args=[own, longer]", "export.to=[huggingface]")
    assert harness.report(spec.parent / "run") == report
    wider = spec_in(workspace / "second", "own", "wider", export=export)
    done = own_runs.run(wider)
    assert done.returncode == 6 and "different inputs or outputs" in done.stderr, done.stderr
    assert not (wider.parent / "run").exists()


@pytest.mark.parametrize(("kind", "word"), [
    ("trainer", "sound"), ("accelerate", "sound"), pytest.param("trainer", "unfit", marks=FULL),
    pytest.param("lightning", "sound", marks=FULL)])
def test_an_adapter_has_tokenizer_and_evaluation(workspace, kind, word):
    done = own_runs.run(spec_in(workspace, kind, word, export={"to": ["huggingface"]}))
    assert done.returncode == 0 and "tries the export" in done.stderr, done.stderr
    assert "may fail" not in done.stderr
    assert (workspace / "run/export/huggingface/tokenizer.json").exists()
    stored = workspace / "run/export/evaluation/evaluation.json"
    if word == "unfit":
        assert not stored.exists()
    else:
        told = json.loads(stored.read_text())
        assert (told["metric"], told["samples"]) == ("perplexity", 6)


def test_a_signal_leaves_nothing_of_the_trial(workspace, monkeypatch):
    monkeypatch.delenv("VIADUCT_OVERLAY")
    spec = spec_in(workspace / "job", "own", "sleeps", export={"to": ["onnx"]})
    told, temporary = workspace / "told", workspace / "tmp"
    temporary.mkdir()
    run = harness.start(spec, spec.parent / "run", TOLD=str(told), TMPDIR=str(temporary),
                        PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    try:
        harness.wait_for(lambda: told.exists() and told.read_text())
    finally:
        run.terminate()
    assert run.wait(harness.TIMEOUT_S) != 0
    child, mode = told.read_text().split()
    harness.wait_for(lambda: not os.path.exists(f"/proc/{child}/exe"))
    assert mode == "disabled" and list(spec.parent.iterdir()) == [spec]
    assert not list(temporary.glob("viaduct-*"))


def test_an_export_behind_the_loop_is_named_at_the_start(workspace):
    script = workspace / "late.py"
    script.write_text("import torch, viaduct\n"
                      "run = viaduct.join(torch.nn.Linear(1, 1), state={})\n"
                      "for _ in run.steps(1):\n    run.average()\n"
                      "if run.step > 1:\n    run.export()\nrun.leave()\n")
    assert "late.py:6 calls run.export" in own_runs.run(
        own_runs.write_spec(workspace, script, ranks=(1,))).stderr
    assert not late_line(b"run.export()\nfor _ in bar(run.epochs(2)): f()\ntorch.onnx.export(m)")


def test_only_a_lasting_error_refuses_a_run():
    assert outlasts_training(KeyError(), False) and outlasts_training(NameError(), True)
    assert not outlasts_training(IndexError(), True)
    assert not outlasts_training(ZeroDivisionError(), False)
    assert not outlasts_training(torch.cuda.OutOfMemoryError(), False)


def test_an_offer_must_be_cheap_and_fit():
    assert offered.affordable_samples(torch.nn.Embedding(10**6, 1000, device="meta")) == 50
    with pytest.raises(ExportError, match="slow"):
        offered.affordable_samples(torch.nn.Embedding(10**6, 7000, device="meta"))
    short, long = torch.ones(2, 3), torch.ones(2, 4)
    offered.check_shapes([(long.int(),)], (short.int(),))
    offered.check_shapes([(short[:1],)], (short,))
    with pytest.raises(ExportError, match="shape"):
        offered.check_shapes([(short,), (long,)], (short,))
