"""The export stage with built-in models: what it publishes and registers, and the spec's rules."""
import json
import os
import struct

import harness
import pytest

TRAIN = {"steps": 60, "batch": 64, "lanes": 2, "optimizer": {"name": "adamw", "lr": 0.01}}
MODEL = {"family": "mlp", "classes": 10, "input": [1, 28, 28], "hidden": [32, 16]}


def train(folder, **export):
    spec = harness.spec(folder, model=MODEL, train=TRAIN, sites=harness.one_site(1), export={
        "to": ["onnx", "triton"], "registry": str(folder / "models"), **export})
    return harness.run(spec, folder / "run"), folder / "run"


def shares_of_zeros(path):
    data = path.read_bytes()
    start = 8 + int.from_bytes(data[:8], "little")
    matrices = {name: entry["data_offsets"] for name, entry in json.loads(data[8:start]).items()
                if len(entry.get("shape", ())) == 2}
    return [struct.unpack(f"<{(end - first) // 4}f", data[start + first:start + end]).count(0)
            / ((end - first) // 4) for _, (first, end) in sorted(matrices.items())]


def test_a_ruined_model_is_neither_published_nor_registered(workspace):
    done, run = train(workspace, prune={"sparsity": 0.99, "epochs": 0.05},
                      quantize={"images": 16}, gate={"max_drop": 1})
    assert done.returncode == 3 and "export.gate.max_total_drop" in done.stderr, done.stderr
    assert sorted(os.listdir(run / "export")) == ["card", "evaluation", "result.json", "trained"]
    assert not (workspace / "models/store").exists()
    report = harness.report(run)
    (rejected,) = report["export"]["rejected"]
    assert report["export"]["served"] is None and report["export"]["float"] is None
    assert (rejected["metric"], rejected["max_total_drop"]) == ("accuracy", 0.02)
    assert rejected["score"] < rejected["trained_score"] - 0.1
    kept = harness.viaduct("eval", run / "export/trained/model.onnx", "--data", run / "spec.yaml",
                           "--json")
    assert json.loads(kept.stdout)["accuracy"] == rejected["trained_score"]
    assert harness.viaduct("models", "register", run, "--registry",
                           workspace / "models").returncode == 3

    # The same weights pass once the user accepts the loss.
    again = harness.viaduct("export", run, "export.gate.max_total_drop=1",
                            "export.to=[onnx, safetensors]")
    assert again.returncode == 0, again.stderr
    assert harness.report(run)["export"]["registered"]["version"] == 1
    *hidden, head = shares_of_zeros(run / "export/float/model.safetensors")
    assert head == 0 and all(0.5 < share <= 0.995 for share in hidden)
    assert shares_of_zeros(run / "export/trained/model.safetensors") == [0, 0, 0]


def test_a_quantized_model_must_pass_both_limits(workspace):
    done, run = train(workspace, quantize={"images": 16, "skip": ["*1"]}, gate={"max_drop": 0.1})
    assert done.returncode == 0, done.stderr
    told = harness.report(run)["export"]
    assert (told["served"]["folder"], told["served"]["max_total_drop"]) == ("quantized", 0.1)
    assert told["served"]["method"].endswith("1") and "in float" in told["served"]["method"]
    assert told["served"]["sha256"] == told["quantized"]["sha256"]

    from viaduct import compress
    again = compress.score(run / "export/quantized", run / "export/evaluation")
    assert again.value == pytest.approx(told["served"]["score"], abs=0.003)
    assert len(again.values) == told["evaluation"]["samples"]

    strict = harness.viaduct("export", run, "export.gate.max_total_drop=0")
    assert strict.returncode == 3 and "max_total_drop" in strict.stderr, strict.stderr
    assert (run / "export/float/model.onnx").exists() and not (run / "export/quantized").exists()
    wrong = harness.viaduct("export", run, "export.quantize.skip=[nothing]")
    assert wrong.returncode == 2 and "no layer has the name 'nothing'" in wrong.stderr


@pytest.fixture
def script_spec(tmp_path):
    (tmp_path / "train.py").touch()
    (tmp_path / "job.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "s", "parallel": "script",
        "worker": {"program": str(tmp_path / "train.py"), "env": {"PATH": os.environ["PATH"]}}}))
    return tmp_path / "job.yaml"


@pytest.mark.parametrize(("export", "words"), [
    ("{to: [gguf], quantize: {scheme: static}}", "use weight-only or auto"),
    ("{quantize: {scheme: dynamic, bits: 4}}", "4 bits need"),
    ("{quantize: {bits: 6}}", "allowed: 4 or 8"),
    ("{to: [compressed-tensors]}", "add export.quantize")])
def test_impossible_wishes_are_refused(script_spec, export, words):
    done = harness.viaduct("validate", script_spec, f"export={export}")
    assert done.returncode == 2 and words in done.stderr, done.stderr


def test_a_built_in_model_has_no_language_formats(tmp_path):
    done = harness.viaduct("validate", harness.tiny_spec(tmp_path), "export.to=[gguf]")
    assert done.returncode == 2 and "need a script" in done.stderr


def test_validate_and_doctor_name_a_missing_tool(script_spec, tmp_path):
    env = harness.environment(VIADUCT_LLMCOMPRESSOR_PYTHON=str(tmp_path / "none"))
    done = harness.viaduct("validate", script_spec, "export.to=[compressed-tensors]",
                           "export.quantize={bits: 4}", env=env)
    assert done.returncode == 0 and "warning: compressed-tensors needs llmcompressor" in done.stderr
    assert harness.viaduct("validate", script_spec, "export.to=[onnx]").stderr == ""
    parts = json.loads(harness.viaduct("doctor", "--json", env=env).stdout)["parts"]
    assert (parts["ONNX export"], parts["vLLM export"]) == (True, False)
    assert "GGUF imatrix" in parts
