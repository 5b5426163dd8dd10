"""`viaduct doctor SPEC` checks what that spec needs, and nothing else."""
import json
import os
import shutil
import venv
from collections.abc import Callable
from pathlib import Path
from typing import Any

import harness
import pytest

EVERY_RUN = {"memory", "open files", "sockets", "disk", "TLS", "HDF5"}
HUB = ("sites=[{name: hub, ranks: 0, door: '127.0.0.1:7443'}, {name: a, via: join, gpus: 0}]",
       "coordinator.door=hub")
Checks = dict[str, dict[str, Any]]


@pytest.fixture
def spec(tmp_path: Path) -> Path:
    (tmp_path / "train.py").write_text("import torch, viaduct\nraise SystemExit('was started')\n")
    (tmp_path / "job.yaml").write_text(
        "viaduct: v1\nname: job\nparallel: script\nworker: {program: train.py}\n"
        "sites: [{name: a, gpus: 0}]\nexport: {to: [safetensors]}\n")
    return tmp_path / "job.yaml"


@pytest.fixture(scope="module")
def bare(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A PATH with a Python that has no packages, and without any tool."""
    folder = tmp_path_factory.mktemp("bare")
    venv.create(folder, symlinks=True)
    (folder / "bin/env").symlink_to(str(shutil.which("env")))
    return str(folder / "bin")


def problems(checks: Checks) -> set[str]:
    return {name for name, check in checks.items() if check["needed"] and check["state"] != "ok"}


def doctor(*words: object, **env: str) -> Checks:
    result = harness.viaduct("doctor", *words, "--json", env=harness.environment(**env))
    assert result.stdout, result.stderr
    checks = {check["name"]: check for check in json.loads(result.stdout)["checks"]}
    assert result.returncode == bool(problems(checks))
    assert all(checks[name]["get"] for name in problems(checks))
    return checks


def test_a_script_needs_no_tool_that_it_does_not_use(spec: Path) -> None:
    checks = doctor(spec)
    assert set(checks) - EVERY_RUN == {"shared memory", "script", "Python", "PyTorch", "imports"}
    assert not problems(checks) and checks["imports"]["found"] == "torch, viaduct"


def test_without_a_spec_nothing_optional_is_called_missing(bare: str) -> None:
    result = harness.viaduct("doctor", env=harness.environment(PATH=bare))
    assert result.returncode == 0 and "\noptional   rclone" in result.stdout
    assert "\nmissing" not in result.stdout


@pytest.mark.parametrize(("words", "lacks"), [
    (["export.to=[onnx]"], "export"),
    (["encryption.key=absent"], "age"),
    (["checkpoint.to=[rclone://disk/store]"], "rclone"),
    (["sites.0.via=mpirun"], "Open MPI"),
    (["sites.0.gpus=2", "sites.0.ranks=2"], "GPUs"),
])
def test_each_need_is_a_problem(spec: Path, bare: str, words: list[str], lacks: str) -> None:
    checks = doctor(spec, *words, PATH=bare, CUDA_VISIBLE_DEVICES="")
    assert problems(checks) == {"PyTorch", "imports", lacks}
    assert checks["PyTorch"]["get"].startswith(f"{bare}/python3 -m pip install")


def test_python_script_and_shared_memory(spec: Path, bare: str) -> None:
    assert "Python" in problems(doctor(spec, PATH=str(spec.parent)))
    assert "script" in problems(doctor(spec, "worker.program=absent.py", PATH=bare))
    assert problems(doctor(spec, "worker.folder=absent")) == {"folder"}
    assert "shared memory" in problems(doctor(spec, PATH=bare, VIADUCT_SHM_DIR=f"{spec}.absent"))


def test_each_machine_has_the_needs_of_its_role(spec: Path, bare: str) -> None:
    assert problems(doctor(spec, *HUB, PATH=bare)) == set()
    assert "export" in problems(doctor(spec, *HUB, "export.to=[onnx]", PATH=bare))
    assert problems(doctor(spec, "sites.0.via=slurm", PATH=bare)) == {"Slurm"}
    pods = "sites.1.via=kubernetes", "sites.1.kubernetes={image: train, volume: data}"
    assert problems(doctor(spec, *HUB, *pods, PATH=bare)) == {"kubectl"}
    (spec.parent / "train.py").unlink()     # a joined site receives it
    assert problems(doctor(spec, *HUB, "export.to=[onnx]", "--site=a", PATH=bare)) == {"PyTorch"}
    assert harness.viaduct("doctor", spec, "--site=b").returncode == 4


def test_a_built_in_model_needs_its_data_and_no_python(tmp_path: Path) -> None:
    job = harness.tiny_spec(tmp_path)
    assert problems(doctor(job, PATH=str(tmp_path))) == set()
    assert problems(doctor(job, "data.eval.labels=absent")) == {"data"}


@pytest.mark.parametrize(("source", "state"), [
    ("import os.path, beside\nfrom absent.part import name", "missing"),
    ("def broken(:", "missing"),
    ("import beside\ntry:\n    import absent\nexcept ImportError:\n    pass", "ok"),
    ("import sys\nsys.path.append('elsewhere')\nimport absent", "ok"),
    ("import paths, absent", "ok"),
])
def test_only_certain_imports_count(spec: Path, bare: str, source: str, state: str) -> None:
    (spec.parent / "train.py").write_text(source)
    (spec.parent / "beside.py").touch()
    (spec.parent / "paths.py").write_text("import sys\nsys.path.append('elsewhere')")
    assert doctor(spec, PATH=bare)["imports"]["state"] == state


@pytest.mark.parametrize(("source", "lend", "is_needed"), [
    ("import transformers\ntransformers.Trainer()", "auto", True),
    ("import transformers\ntransformers.Trainer()", "null", None),
    ("import transformers\ntransformers.Trainer()", "{trust: [Own, transformers]}", None),
    ("from trl import SFTTrainer\nSFTTrainer()", "auto", True),
    ("import transformers", "auto", False),
    ("import transformers, lightning\nlightning.Trainer()", "auto", None),
])
def test_lending_needs_a_tested_trainer(spec: Path, bare: str, source: str, lend: str,
                                        is_needed: "bool | None") -> None:
    (spec.parent / "train.py").write_text(source)
    for name, version in ("transformers", "9.0"), ("trl", "1.21.1"), ("lightning", "2.6.6"):
        (folder := spec.parent / f"{name}-{version}.dist-info").mkdir()
        (folder / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    found = doctor(spec, "parallel=torchrun", "export=null", f"sync.between.lend={lend}",
                   "sites=[{name: a, gpus: 0}, {name: b, gpus: 0}]", PATH=bare).get("lending")
    assert (found and found["needed"]) == is_needed
    assert not found or "it has transformers 9.0" in found["found"]


def test_a_key_must_be_one(spec: Path) -> None:
    assert problems(doctor(spec, *HUB, f"encryption.key={spec}")) == {"key"}


def test_a_remote_must_exist_and_keeps_no_file(spec: Path, tools: Callable[[str], None]) -> None:
    tools("store")
    words = spec, *HUB, f"checkpoint.to=[rclone://disk/{spec.parent}/store]"
    assert "rclone config" in doctor(*words, RCLONE_CONFIG=os.devnull)["store"]["get"]
    assert not problems(doctor(*words, RCLONE_CONFIG=os.devnull, RCLONE_CONFIG_DISK_TYPE="local"))
    assert not list(spec.parent.glob("store/*"))


@pytest.mark.full
def test_a_bucket_must_exist_and_accept_the_credentials(spec: Path, s3: Any) -> None:
    address = s3.address()
    words = spec, *HUB, f"checkpoint.to=[{address}]"
    assert not problems(doctor(*words)) and not s3.names(address)
    assert "credentials" in doctor(*words, AWS_SECRET_ACCESS_KEY="mistyped")["store"]["get"]
    assert "bucket" in doctor(spec, *HUB, "checkpoint.to=[s3://absent/run]")["store"]["get"]


@pytest.mark.parametrize(("version", "works", "found"), [
    ("1.53.3-DEV", False, "rclone 1.53; install 1.62 or newer"),
    ("1.60.1-DEV", True, "rclone 1.60; for gs:// and az://, install 1.62 or newer"),
    ("1.62.0", True, "rclone 1.62"), ("2.0.0", True, "rclone 2.0")])
def test_the_version_of_rclone(bare: str, tmp_path: Path, version: str, works: bool,
                               found: str) -> None:
    (tmp_path / "rclone").write_text(f"#!/bin/sh\necho rclone v{version}\n")
    (tmp_path / "rclone").chmod(0o755)
    check = doctor(PATH=f"{tmp_path}:{bare}")["rclone"]
    assert (check["state"] == "ok", check["found"]) == (works, found)
