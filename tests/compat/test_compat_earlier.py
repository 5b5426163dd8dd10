"""Runs that a release stored with the earlier interface open, and go on in a ported script."""
import json
from pathlib import Path

import harness
import pytest
import torch
from loop import encrypted_runs, forks
from releases import FRAMEWORKS, TODAY, WITH_PYTHON, release

JOB = Path(__file__).with_name("earlier_job.py")
SITES = [{"name": name, "via": "local", "ranks": 1, "threads": 1} for name in "ab"]
STEPS = 12
FIRST, LAST = WITH_PYTHON[0], "688b4386"        # that had this interface
BETWEEN = [pytest.param(name, marks=pytest.mark.full)
           for name in WITH_PYTHON[1:WITH_PYTHON.index(LAST)]]


@pytest.fixture(autouse=True)
def own_packages(forked, monkeypatch):
    monkeypatch.delenv("PYTHONPATH", raising=False)


def write_spec(folder, interface, kind, **top):
    mode = {"parallel": "script"} if interface == "ported" else {
        "train": {"steps": STEPS, "batch": 4, "lanes": 2}}
    (folder / f"{interface}.yaml").write_text(json.dumps({
        "viaduct": "v1", "name": "net", "export": None, "sites": SITES, **mode,
        "checkpoint": {"every": "1 steps" if interface == "earlier" else "100 steps", "keep": 100},
        "worker": {"program": str(JOB), "args": [interface, kind, str(folder / f"{interface}.pt")]},
        **top}))
    return f"{interface}.yaml"


def store(name, folder, kind, **top):
    spec = write_spec(folder, "earlier", kind, **top)
    release(name).call("run", spec, "--dir", "old", cwd=folder)


def check_migration(folder, kind, step, checkpoint=None, **top):
    """The ported script must end as the release did without a break."""
    TODAY.call("run", write_spec(folder, "ported", kind, **top), "--dir", "new", "--from",
               f"old/ckpt/a/step-{checkpoint or step:08}", cwd=folder)
    report = harness.report(folder / "new")
    assert (report["status"], report["steps"], report.get("notices") or []) == (
        "completed", STEPS, [])
    assert [line["step"] for line in harness.json_lines(folder / "new/metrics.jsonl")
            if "loss" in line][-1] == STEPS
    torch.testing.assert_close(torch.load(folder / "ported.pt"), torch.load(folder / "earlier.pt"),
                               rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("name", [FIRST, *BETWEEN])
def test_sgd_with_frozen_parameters_at_the_end_of_an_epoch(name, workspace):
    store(name, workspace, "sgd")
    check_migration(workspace, "sgd", 4)


@pytest.mark.full
def test_restarts_before_and_after_the_first_seal(workspace):
    store(LAST, workspace, "sgd")
    for place in "after-epoch-0", "in-step-4", "in-step-6":
        (workspace / f"die-{place}").touch()
    check_migration(workspace, "sgd", 4)
    assert not list(workspace.glob("die-*"))


@pytest.mark.full
def test_a_loop_over_steps_stops_at_the_end_of_an_epoch_and_goes_on_inside_one(workspace):
    store(LAST, workspace, "steps")
    result = TODAY.call("run", write_spec(workspace, "ported", "steps"), "--dir", "stopped",
                        "--from", "old/ckpt/a/step-00000004", cwd=workspace, code=3)
    assert "Loop over run.epochs(), which does" in " ".join(result.stderr.split())
    assert not list(workspace.glob("stopped/ckpt/*/step-*"))
    check_migration(workspace, "steps", 3)


def test_encrypted_adamw_with_an_average_and_a_scaler_inside_an_epoch(workspace):
    encryption = {"key": str(encrypted_runs.new_key(workspace / "key"))}
    store(LAST, workspace, "adamw", encryption=encryption)
    check_migration(workspace, "adamw", 5, encryption=encryption)


def test_local_steps(workspace):
    sync = {"between": {"mode": "local", "every": 2, "growth": 0}}
    store(LAST, workspace, "local", sync=sync)
    check_migration(workspace, "local", 6, checkpoint=3, sync=sync)


@pytest.mark.full
def test_a_trainer(workspace, frameworks, monkeypatch):
    with forks.path(*FRAMEWORKS) as path:
        monkeypatch.setenv("PATH", path)
        store(LAST, workspace, "trainer")
        check_migration(workspace, "trainer", 5)


def test_a_completed_run_opens_and_is_exported_again(workspace):
    store(LAST, workspace, "sgd", export={"to": ["onnx", "safetensors"], "registry": "models"})
    weights = workspace / "old/export/float/model.safetensors"
    exported = weights.read_bytes()
    assert TODAY.json("status", "old", cwd=workspace)["step"] == STEPS
    for words in (["ckpt", "ls", "old"], ["ckpt", "verify", f"old/ckpt/a/step-{STEPS:08}"],
                  ["models", "show", "net"]):
        assert TODAY.json(*words, cwd=workspace) == release(LAST).json(*words, cwd=workspace)
    TODAY.call("report", "old", cwd=workspace)
    TODAY.call("models", "promote", "net", 1, "--force", "--reason", "test", cwd=workspace)
    TODAY.call("models", "verify", cwd=workspace)

    def refusal(*words):
        return " ".join(TODAY.call(*words, cwd=workspace, code=2).stderr.split())

    assert "--from" in refusal("export", "old")
    assert "--from" in refusal("run", "old/spec.yaml", "--dir", "old", "--resume")
    ported = "run", write_spec(workspace, "ported", "sgd", export={"to": ["safetensors"]})
    assert "leave out --resume" in refusal(*ported, "--dir", "new", "--from", "old", "--resume")
    assert "Start without that site" in refusal(
        *ported, "--dir", "new", "--from", "old", "sites=[{name: a}, {name: b, via: join}]",
        "coordinator={listen: '127.0.0.1:1', address: '127.0.0.1:1'}")
    assert weights.with_suffix(".onnx").exists()
    TODAY.call("export", "old", "export={to: [safetensors]}", cwd=workspace)
    assert weights.read_bytes() == exported

    TODAY.call(*ported, "--dir", "new", "--from", "old", cwd=workspace)
    assert harness.report(workspace / "new")["steps"] == STEPS
    assert (workspace / "new/export/float/model.safetensors").exists()
    torch.testing.assert_close(torch.load(workspace / "ported.pt"),
                               torch.load(workspace / "earlier.pt"), rtol=0, atol=0)
