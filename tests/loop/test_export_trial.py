"""An export fails before the training, and an adapter gives it what the trainer has."""
import json

import forks
import harness
import own_runs
import pytest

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


def spec_in(folder, *words, ranks=(1,), **top):
    return own_runs.write_spec(folder, None, ranks=ranks, **top, worker={
        "program": str(own_runs.HERE / "trial_job.py"), "args": words, "folder": str(folder)})


@pytest.mark.parametrize(("word", "top", "cause"), [
    ("sound", {"export": {"to": ["huggingface"]}, **HUB}, "need a model of transformers"),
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
