"""Checks of the versions of torch and transformers. The packages here only claim to be old;
tests/long/test_oldest_packages.py has the real ones."""
import importlib
import runpy

import harness
import pytest
import torch
from installing import ROOT, call, copy_job

VERSIONS = runpy.run_path(ROOT / "python/viaduct/versions.py")


@pytest.fixture
def package(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "python")
    return importlib.import_module("viaduct")


@pytest.mark.parametrize(("version", "is_older"), [
    ("2.3.1+cu121", True), ("1.13.1", True), ("2.4.0a0+f70bd71a48.nv24.06", False),
    ("2.4.1", False), ("2.10.0", False), ("3.0.0.dev0", False), ("unknown", False)])
def test_versions_compare_as_numbers(version, is_older):
    assert VERSIONS["older"](version, "2.4") == is_older


def test_a_run_whose_torch_cannot_export_ends_before_its_first_step(workspace, program, forked):
    spec = copy_job(workspace)
    script = spec.with_name("train.py")
    script.write_text(script.read_text().replace(
        "run = viaduct.join", "torch.__version__ = '2.4.1'\nrun = viaduct.join"))
    result = call(program, "run", spec, "--dir", workspace / "run", "export.to=[onnx]",
                  "sites=[{name: onprem, via: local, ranks: 1}]", check=False, timeout=300)
    assert result.returncode != 0
    assert "this is 2.4.1" in result.stdout
    assert f"pip install 'torch>={VERSIONS['TORCH_FOR_ONNX']}'" in result.stdout
    assert harness.step_of(workspace / "run") == 0


def test_join_refuses_a_torch_that_cannot_train_only_in_a_run(package, monkeypatch):
    model = torch.nn.Linear(1, 1)
    monkeypatch.setattr(torch, "__version__", "2.0.1")
    assert package.join(model).step == 0
    monkeypatch.setenv("VIADUCT_RUN", "/somewhere")
    monkeypatch.setenv("VIADUCT_LOOP", "{}")
    with pytest.raises(RuntimeError, match=r"this is 2\.0\.1.*pip install 'torch>=2\.4'"):
        package.join(model)


def test_an_unsupported_torch_that_can_train_gets_a_warning():
    with pytest.warns(UserWarning, match="pip install 'torch>="):
        VERSIONS["check_torch"]("2.2.2", on_gpu=False)


@pytest.mark.filterwarnings("error")
def test_the_oldest_supported_versions_pass():
    VERSIONS["check_torch"](VERSIONS["TORCH"] + ".0", on_gpu=False)


def test_the_manual_states_these_versions():
    page = (ROOT / "docs/manual/environment.md").read_text()
    for extra, needs in (("torch", "torch {TORCH}"), ("export", "torch {TORCH_FOR_ONNX}"),
                         ("transformers", "transformers {TRANSFORMERS}")):
        row, = (line for line in page.splitlines() if line.startswith(f"| `{extra}` |"))
        assert f"{needs.format_map(VERSIONS)} or newer" in row
