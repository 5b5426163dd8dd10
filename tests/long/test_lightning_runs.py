"""LightningStrategy at sites of 2 and 1 ranks: DDP's result, and the same bits after faults."""
import importlib
import subprocess
import sys
from pathlib import Path

import harness
import pytest
import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "loop"))
own_runs = importlib.import_module("own_runs")
runs = importlib.import_module("lightning_runs")

# An epoch has 5 batches and 3 steps; the GAN's has 7 steps of its optimizers.
FAULTS = {
    "classifier": ["b/0:validation:0", "b/0:validation:1", "a/1:averaged:2", "b/0:end:3",
                   "a/0:epoch:3", "b/0:forward:5", "a/0:validation:7", "b/0:done:7"],
    "scaled": ["b/0:averaged:0", "b/0:forward:2", "b/0:validation:6", "b/0:end:8"],
    "stream": ["b/0:forward:2", "b/0:validation:3", "a/0:forward:4"],
    "gan": ["b/0:between:1", "b/0:between:2", "a/1:between:7"]}
# Half precision turns a difference in the last bit of a weight into one of 1e-3.
TOLERANCE = {"scaled": 5e-3}


@pytest.fixture(scope="module")
def oracle(frameworks, tmp_path_factory):
    return runs.oracle(tmp_path_factory.mktemp("oracle"), *FAULTS)


def assert_same(found, wanted):
    torch.testing.assert_close(found, wanted, rtol=0, atol=0)


@pytest.mark.parametrize("case", FAULTS)
def test_it_equals_ddp_and_a_kill_changes_no_bit(workspace, oracle, case):
    report, calm = runs.trained(workspace / "calm", case)
    runs.assert_near(calm, oracle[case], TOLERANCE.get(case, 1e-5))
    killed, found = runs.trained(workspace / "killed", case, faults=FAULTS[case])
    assert_same(found, calm)
    for key in ("weights_sha256", "ledger", "samples"):
        assert killed[key] == report[key]
    if case in ("stream", "gan"):
        assert report["ledger"] == {"passes": 3, "missing": 0, "duplicated": 0}


def test_a_stop_and_an_extension_keep_the_bits(frameworks, workspace):
    _, calm = runs.trained(workspace / "calm", "stream", "--extends", ranks=(1, 1))
    folder = workspace / "stopped"
    options = {"faults": ["b/0:forward:5:hold"], "ranks": (1, 1)}
    spec = runs.spec_of(folder, "stream", "--extends", "--epochs", 2, **options)
    process = harness.start(spec, folder / "run")
    harness.wait_for((folder / "fault-0").exists, own_runs.TIMEOUT_S)
    harness.viaduct("stop", folder / "run")
    process.communicate(timeout=own_runs.TIMEOUT_S)
    assert harness.report(folder / "run")["status"] == "stopped"
    assert own_runs.completed(spec, "--resume")["steps"] == 8
    own_runs.completed(runs.spec_of(folder, "stream", "--extends", **options), "--resume")
    assert_same(runs.results(folder, "stream"), calm)


def test_a_resume_with_other_ranks_ends_its_epoch(frameworks, workspace):
    spec = runs.spec_of(workspace, "stream", faults=["b/0:forward:4:hold"])
    process = harness.start(spec, workspace / "run")
    harness.wait_for((workspace / "fault-0").exists, own_runs.TIMEOUT_S)
    harness.viaduct("stop", workspace / "run")
    process.communicate(timeout=own_runs.TIMEOUT_S)
    report = own_runs.completed(runs.spec_of(workspace, "stream", ranks=(1, 1)), "--resume")
    assert report["ledger"] == {"passes": 3, "missing": 0, "duplicated": 0}
    assert_same(*(result["weights"] for result in runs.results(workspace, "stream")))


def test_the_other_package_with_callbacks_that_have_state(workspace, tmp_path, monkeypatch):
    subprocess.run(["bash", "tests/oracle/venv.sh", "rare_frameworks"], cwd=harness.ROOT,
                   check=True)
    monkeypatch.setenv("TEST_LIGHTNING", "pytorch_lightning")
    wanted = runs.oracle(tmp_path, "callbacks", ranks=2)["callbacks"]
    _, found = runs.trained(workspace, "callbacks", ranks=(1, 1),
                            faults=["b/0:validation:4", "a/0:averaged:6"])
    runs.assert_near(found, wanted, ranks=2)


def test_a_site_goes_and_returns_without_its_state(frameworks, workspace):
    report, found = runs.trained(workspace, "plain", faults=["b/0:forward:5:forget"], ranks=(1, 1))
    assert {notice["kind"] for notice in report["notices"]} <= {"partial_line"}
    assert report["ledger"] == {"passes": 3, "missing": 0, "duplicated": 0}
    assert_same(found[0], found[1])


def test_local_steps_keep_their_bits(frameworks, workspace):
    options = {"sync": {"between": {"mode": "local", "every": 3, "growth": 0}}, "ranks": (1, 1)}
    _, calm = runs.trained(workspace / "calm", "classifier", **options)
    assert_same(calm[0]["weights"], calm[1]["weights"])
    _, found = runs.trained(workspace / "killed", "classifier", **options,
                            faults=["b/0:forward:1", "a/0:validation:4", "b/0:averaged:7"])
    assert_same(found, calm)


def test_plan_and_export(frameworks, workspace):
    spec = runs.spec_of(workspace, "classifier", ranks=(1, 1),
                        export={"to": ["safetensors", "onnx"]})
    planned = harness.viaduct("plan", spec)
    assert planned.returncode == 0, planned.stderr
    assert not list(workspace.rglob("*.ckpt"))
    own_runs.completed(spec)
    onnxruntime = importlib.import_module("onnxruntime")
    session = onnxruntime.InferenceSession(next((workspace / "run").rglob("model.onnx")))
    net = torch.nn.Sequential(torch.nn.Linear(8, 16, bias=False), torch.nn.BatchNorm1d(16),
                              torch.nn.ReLU(), torch.nn.Dropout(), torch.nn.Linear(16, 3)).eval()
    weights = runs.results(workspace, "classifier")[0]["weights"]
    net.load_state_dict({name[len("net."):]: value for name, value in weights.items()})
    x = torch.randn(5, 8)
    torch.testing.assert_close(
        torch.from_numpy(session.run(None, {session.get_inputs()[0].name: x.numpy()})[0]), net(x))


def test_under_plain_torchrun_it_equals_ddp(tmp_path, oracle):
    own_runs.torchrun(3, runs.JOB, tmp_path, "classifier", "gan")
    for case in ("classifier", "gan"):
        runs.assert_near(runs.results(tmp_path, case), oracle[case])
