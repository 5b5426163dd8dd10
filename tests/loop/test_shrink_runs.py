"""The recovery script in real runs: its student, its bits after faults, and its gate."""
import json
import os
import subprocess
from pathlib import Path

import harness
import hf_runs
import own_runs
import pytest
from safetensors.torch import load_file

from viaduct import compress

CNN = {"shrink": {"channels": 0.5}, "prune": {"sparsity": 0.5},
       "recover": {"steps": 24, "lr": 0.01},
       "quantize": {"scheme": "static", "images": 32, "aware": True}, "to": ["onnx", "safetensors"],
       "gate": {"max_drop": 0.2, "max_total_drop": 0.2}}


@pytest.fixture(scope="module")
def socket(root):
    subprocess.run(["bash", "tests/oracle/venv.sh", "shrink"], cwd=root, check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(root / "build/venv-oracle/torchao"), prepend=os.pathsep)
        patch.setattr(hf_runs, "MODULES", ("transformers.trainer", "torch_pruning", "onnxscript",
                                           "transformers.models.llama.modeling_llama"))
        with hf_runs.preloading() as path:
            yield path


def spec_of(socket, folder, kind, *faults, **top):
    return own_runs.write_spec(folder, hf_runs.PRELOADED, socket, own_runs.HERE / "shrink_job.py",
                               folder, kind, *faults, **top)


@pytest.fixture(scope="module")
def cnn(socket):
    """The folder of a run and its recovery."""
    with harness.workspace() as folder:
        own_runs.completed(spec_of(socket, Path(folder), "cnn", ranks=(2, 1), export=CNN))
        yield Path(folder, "run")


def taught_by(first, export):
    """The section of a recovery run for the teacher of an earlier run."""
    teacher = f"{first}/ckpt/{{site}}/{max((first / 'ckpt/a').glob('step-*')).name}"
    return {**export, "recover": {**export["recover"], "teacher": teacher}}


def test_a_student_has_fewer_channels_and_keeps_its_zeros(cnn):
    report = harness.report(cnn / "recovery")
    weights = load_file(cnn / "recovery/export/float/model.safetensors")
    assert weights["5.weight"].shape == (16, 128)
    assert (weights["5.weight"] == 0).float().mean() == 0.5
    assert report["export"]["shrink"]["sparsity"] == 0.5
    assert weights["7.weight"].all()
    assert report["export"]["served"]["folder"] == "quantized"
    assert report["export"]["trained_speed"]["engine"] == "ONNX Runtime"
    assert not report.get("notices")
    assert not (cnn.parent / "cleaned-up").exists()


def test_limits_on_the_command_line_reach_the_export_of_the_student(cnn):
    done = harness.viaduct("export", cnn, "serve.limits.p50_ms=1e6", "export.quantize.images=16",
                           timeout=own_runs.TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    assert harness.report(cnn / "recovery")["export"]["served"]["server"]["text"]


def test_kills_and_a_stop_change_no_bit(socket, cnn, workspace):
    spec = spec_of(socket, workspace, "cnn", "a/0:1", "b/0:4", "a/1:9:hold", ranks=(2, 1),
                   export=taught_by(cnn, CNN))
    process = harness.start(spec, workspace / "run")
    harness.wait_for((workspace / "fault-2").exists, own_runs.TIMEOUT_S)
    harness.viaduct("stop", workspace / "run")
    process.communicate(timeout=own_runs.TIMEOUT_S)
    assert harness.report(workspace / "run")["status"] == "stopped"
    resumed = own_runs.completed(spec, "--resume")
    assert all((workspace / f"fault-{i}").exists() for i in range(3))
    assert resumed["weights_sha256"] == harness.report(cnn / "recovery")["weights_sha256"]
    assert not (workspace / "cleaned-up").exists()


def test_a_student_that_has_not_learned_fails_the_gate(socket, cnn, workspace):
    export = {"shrink": {"student": True}, "recover": {"steps": 1, "lr": 1e-9}}
    assert "max_total_drop" in own_runs.failed(spec_of(socket, workspace, "cnn", ranks=(1,),
                                                       export=taught_by(cnn, export)))
    assert not (workspace / "run/export/float").exists()


def test_the_first_step_refuses_what_cannot_be_shrunk(socket, workspace):
    spec = spec_of(socket, workspace, "cnn", ranks=(1,), export={"shrink": {"layers": 1}})
    assert "no model of transformers" in own_runs.failed(spec)
    assert harness.report(workspace / "run")["steps"] == 0


@pytest.mark.parametrize(("kind", "top"), [
    ("llama", {"ranks": (2,)}),
    ("trainer", {"ranks": (1, 1), "sync": {"between": {"mode": "local", "every": 4}}})])
def test_a_language_model_is_judged_against_its_teacher(socket, workspace, kind, top):
    first = own_runs.completed(spec_of(socket, workspace, kind, **top, export={
        "shrink": {"layers": 1, "heads": 0.5, "channels": 0.5}, "to": ["huggingface"],
        "recover": {"epochs": 2, "lr": 0.01, "batch": 4}, "gate": {"max_total_drop": 1}}))
    report, folder = harness.report(workspace / "run/recovery"), workspace / "run/recovery/export"
    config = json.loads((folder / "huggingface/config.json").read_text())
    assert [config[key] for key in ("num_hidden_layers", "num_attention_heads",
                                    "intermediate_size")] == [2, 2, 32]
    served = report["export"]["served"]
    original = compress.score(workspace / "run/export/float", folder / "evaluation")
    assert served["trained_score"] == pytest.approx(original.value, rel=1e-4)
    assert served["score"] == pytest.approx(
        compress.score(folder / "huggingface", folder / "evaluation").value, rel=1e-4)
    assert (report["steps"], first["status"]) == (16, "completed")
    assert not report.get("notices")
