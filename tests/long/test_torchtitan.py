"""torchtitan's debug model at two sites, against torchtitan alone under torchrun."""
import importlib
import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import harness
import pytest
import torch

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "loop"))
own_runs = importlib.import_module("own_runs")

JOB, STEPS = HERE / "titan_job.py", 6
# Two data ranks with two microbatches of 128 tokens each, which a pipeline needs.
MESH_ARGS = ("--adamw", "--ema", "--tokens", 512)


@pytest.fixture(scope="module")
def shared(frameworks, tmp_path_factory):
    """The text, the tokenizer and the first weights."""
    subprocess.run(["bash", "tests/oracle/venv.sh", "rare_frameworks"], cwd=harness.ROOT,
                   check=True)
    folder = tmp_path_factory.mktemp("shared")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_HOME", str(folder / "cache"))
        patch.setattr(own_runs, "TIMEOUT_S", 900)
        own_runs.torchrun(1, JOB, folder, folder, "--seed", "--adamw")
        yield folder


def spec_of(folder, shared, *args, faults=(), ranks=(2, 1), **top):
    return own_runs.write_spec(folder, JOB, folder, shared, "--faults", ",".join(faults), *args,
                               ranks=ranks, **top)


def trained(folder, shared, *args, faults=(), **top):
    report = own_runs.completed(spec_of(folder, shared, *args, faults=faults, **top))
    assert [fault for i, fault in enumerate(faults) if not (folder / f"fault-{i}").exists()] == []
    assert report["steps"] == STEPS
    return report


def records(folder, step):
    return [json.loads(path.read_text()) for path in sorted(folder.glob(f"step-{step}-*.json"))]


def rows(folder):
    """Of each step. The ranks that hold one model have the same."""
    return [sorted({tuple(row) for each in records(folder, step) for row in each["rows"]})
            for step in range(STEPS)]


def losses(folder):
    return [line["loss"] for line in harness.json_lines(folder / "run/metrics.jsonl")]


def weights(folder, site):
    return {name: value for path in folder.glob(f"weights-{site}-*.pt")
            for name, value in torch.load(path).items()}


def oracle_of(folder, shared, ranks, *args):
    own_runs.torchrun(ranks, JOB, folder, shared, "--oracle", *args)
    return folder


def assert_like_oracle(folder, oracle, loss_tolerance, weight_tolerance=None):
    assert rows(folder) == rows(oracle)
    wanted = [sum(each["loss"] for each in records(oracle, step)) for step in range(STEPS)]
    print("largest difference of a loss:", max(abs(a - b) for a, b in zip(losses(folder), wanted)))
    assert losses(folder) == pytest.approx(wanted, abs=loss_tolerance)
    assert wanted[-1] < wanted[0] - 0.3
    found, wanted = [weights(folder, site) for site in "ab"], weights(oracle, "oracle")
    # The run mends a drift of the weights, but not of their averages.
    torch.testing.assert_close(*({name: value for name, value in each.items() if "ema" not in name}
                                 for each in found), rtol=0, atol=0)
    if weight_tolerance:
        torch.testing.assert_close(found, [wanted] * 2, rtol=0, atol=weight_tolerance)


def test_muon_at_sites_of_2_and_1_ranks(workspace, shared, tmp_path):
    calm, killed = workspace / "calm", workspace / "killed"
    report = trained(calm, shared)
    # Muon computes in bfloat16, which enlarges the rounding of a sum in another order.
    assert_like_oracle(calm, oracle_of(tmp_path, shared, 3), 2e-4)
    assert len({row for step in rows(calm) for row in step}) == 3 * STEPS
    faults = ["b/0:averaged:0", "a/1:batch:2", "b/0:batch:3", "a/0:averaged:5"]
    assert trained(killed, shared, faults=faults)["weights_sha256"] == report["weights_sha256"]
    assert (rows(killed), losses(killed)) == (rows(calm), losses(calm))


@pytest.fixture(scope="module")
def oracle(shared, tmp_path_factory):
    return oracle_of(tmp_path_factory.mktemp("oracle"), shared, 2, *MESH_ARGS)


def test_tensor_parallelism_beside_a_pipeline_and_a_resume_into_other_meshes(workspace, shared,
                                                                             oracle):
    spec = spec_of(workspace, shared, *MESH_ARGS, "--meshes", "a=tp,b=pp", ranks=(2, 2),
                   faults=["b/1:averaged:3:hold", "a/1:batch:1", "b/0:averaged:2"])
    process = harness.start(spec, workspace / "run")
    harness.wait_for((workspace / "fault-0").exists, own_runs.TIMEOUT_S)
    harness.viaduct("stop", workspace / "run")
    process.communicate(timeout=own_runs.TIMEOUT_S)
    assert harness.report(workspace / "run")["checkpoint"]["step"] == 3
    own_runs.completed(spec_of(workspace, shared, *MESH_ARGS, "--meshes", "a=interleaved",
                               ranks=(2, 1)), "--resume")
    assert_like_oracle(workspace, oracle, 1e-4, 1e-4)


def test_local_steps_in_two_meshes_keep_their_bits(workspace, shared):
    options = {"sync": {"between": {"mode": "local", "every": 2, "growth": 0}}, "ranks": (2, 2)}
    args = ("--adamw", "--tokens", 768, "--meshes", "b=pp")
    calm, killed = workspace / "calm", workspace / "killed"
    report = trained(calm, shared, *args, **options)
    assert losses(calm)[-1] < losses(calm)[0]
    torch.testing.assert_close(weights(calm, "a"), weights(calm, "b"), rtol=0, atol=0)
    again = trained(killed, shared, *args, faults=["a/1:averaged:1", "b/0:batch:4"], **options)
    assert (again["weights_sha256"], rows(killed)) == (report["weights_sha256"], rows(calm))


def test_experts_get_the_biases_of_one_large_job(workspace, shared, tmp_path):
    args = ("--adamw", "--experts")
    own_runs.torchrun(1, JOB, shared, shared, "--seed", *args)
    trained(workspace, shared, *args, "--meshes", "a=ep", faults=["b/0:averaged:2"])
    # The experts compute in bfloat16.
    assert_like_oracle(workspace, oracle_of(tmp_path, shared, 3, *args), 2e-3)
    biases = [{name: value for name, value in found.items() if "expert_bias" in name}
              for found in (weights(workspace, "b"), weights(tmp_path, "oracle"))]
    assert len(biases[0]) == 2 and all(value.any() for value in biases[0].values())
    torch.testing.assert_close(*biases)


def test_the_example_plans_trains_and_exports(workspace, shared):
    folder = workspace / "example"
    shutil.copytree(harness.ROOT / "jobs/examples/torchtitan", folder)
    subprocess.run([sys.executable, "recipe.py"], cwd=folder, check=True,
                   env={**os.environ, "PYTHONPATH": str(harness.ROOT / "python")})
    there = f"worker.folder={folder}"       # where its README starts it
    planned = harness.viaduct("plan", folder / "spec.yaml", there, timeout=own_runs.TIMEOUT_S)
    assert planned.returncode == 0, planned.stderr
    assert own_runs.completed(folder / "spec.yaml", there)["steps"] == 30
    assert losses(folder)[-1] < losses(folder)[0] - 1
    assert (folder / "run/export/float/model.safetensors").exists()
