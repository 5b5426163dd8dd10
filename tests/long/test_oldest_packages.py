"""The oldest supported torch and transformers, for real. Installs about 10 GB into build/."""
import harness
import old_packages
import pytest
from installing import call, copy_job, ranks_output


@pytest.fixture(scope="module")
def venv():
    return old_packages.for_training()


def run_job(program, venv, folder, *overrides):
    return call(program, "run", copy_job(folder), "--dir", folder / "run", *overrides, check=False,
                PATH=f"{venv}/bin:/usr/bin:/bin")


def test_two_sites_train(program, venv, workspace):
    result = run_job(program, venv, workspace, "export.to=[safetensors]")
    ranks_output(workspace / "run", result)
    assert list(workspace.glob("run/export/**/*.safetensors"))


def test_an_own_loop_equals_torchrun_and_survives_kills(program, venv):
    printed = call(venv / "bin/python", "-m", "pytest", "-q", "tests/loop/test_own_loop.py",
                   "-k", "torchrun or kill").stdout
    assert "3 passed" in printed


def test_onnx_is_refused_before_training(program, venv, workspace):
    result = run_job(program, venv, workspace, "export.to=[onnx]")
    assert result.returncode != 0
    assert f"pip install 'torch>={old_packages.VERSIONS['TORCH_FOR_ONNX']}'" in result.stdout
    assert harness.step_of(workspace / "run") == 0


def test_onnx_is_exported_with_the_oldest_torch_for_it(program, workspace):
    result = run_job(program, old_packages.for_onnx(), workspace, "export.to=[onnx]")
    ranks_output(workspace / "run", result)
    assert (workspace / "run/export/float/model.onnx").exists()
