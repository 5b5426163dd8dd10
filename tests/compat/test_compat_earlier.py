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
    release(name).call("run", write_spec(folder, "earlier", kind, **top), "--dir", "old", cwd=folder)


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
