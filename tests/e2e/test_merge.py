"""`viaduct ckpt merge`, against averages that NumPy computes."""
import json
import shutil
import sys
from pathlib import Path

import harness
import numpy as np
import pytest
from safetensors.numpy import load_file

sys.path.append(str(harness.ROOT / "tests/loop"))
import own_runs

TRAIN = {"steps": 12, "batch": 32, "lanes": 2, "seed": 7,
         "optimizer": {"name": "adamw", "lr": 0.001}}
SCRIPT = """
import torch, viaduct
torch.manual_seed(0)
data = torch.utils.data.TensorDataset(torch.randn(32, 4), torch.randint(3, (32,)))
model = torch.nn.Sequential(torch.nn.Linear(4, 300), torch.nn.BatchNorm1d(300),
                            torch.nn.Linear(300, 300), torch.nn.Linear(300, 3))
model.register_buffer("wide", torch.zeros(3, dtype=torch.float64))
model.register_buffer("phase", torch.zeros(2, dtype=torch.complex64))
model.register_buffer("mask", torch.tensor([0, -float("inf")]))
model.register_buffer("nothing", torch.zeros(0))
model.register_parameter("tied", model[3].bias)
optimizer = torch.optim.Adam(model.parameters(), lr=0.001)
run = viaduct.join(model, state={"optimizer": optimizer})
run.export(eval=data)
loader = run.loader(data, batch_size=8)
for _ in run.epochs(1):
    for x, y in loader:
        loss = torch.nn.functional.cross_entropy(model(x), y)
        optimizer.zero_grad()
        loss.backward()
        run.average(loss=loss)
        optimizer.step()
        model.wide += 1 + 1e-12
        model.phase += 1 - 2j
run.leave()
"""


def ok(*args):
    result = harness.viaduct(*args)
    assert result.returncode == 0, result.stderr
    return result


def tensors(checkpoint, folder):
    ok("ckpt", "convert", checkpoint, folder / "converted.safetensors")
    return load_file(folder / "converted.safetensors")


def assert_average(merged, sources, weights):
    assert merged.keys() == sources[0].keys()
    for name, got in merged.items():
        wanted = sources[0][name]
        if wanted.dtype.kind in "fc":
            wide = np.result_type(wanted.dtype, np.float64)
            wanted = sum(weight / sum(weights) * source[name].astype(wide)
                         for weight, source in zip(weights, sources)).astype(wanted.dtype)
        np.testing.assert_array_equal(got, wanted, name, strict=True)


def train(folder, *args, **top):
    folder.mkdir()
    job = harness.tiny_spec(folder, **{"images": 256, "evaluate": 64, "train": TRAIN,
                                       "checkpoint": {"every": 4, "keep": 9}, **top})
    assert not harness.complete(folder / "run", harness.run(job, folder / "run", *args))
    return folder / "run"


@pytest.fixture(scope="module")
def run():
    with harness.workspace() as folder:
        yield train(Path(folder, "first"))


def test_the_average_converts_exports_registers_and_starts_a_run(workspace, run):
    early, out = run / "ckpt/cloud/step-00000004", workspace / "average"
    told = ok("ckpt", "merge", early, run, "--weights", "1,3", "--out", out, "--json")
    checkpoint = json.loads(told.stdout)["checkpoint"]
    assert "warning" not in told.stderr
    ok("ckpt", "verify", checkpoint)
    merged = tensors(out, workspace)
    assert_average(merged, [tensors(early, workspace), tensors(run, workspace)], [1, 3])

    sources = json.loads(json.loads(ok("ckpt", "show", checkpoint, "--json").stdout)
                         ["meta"]["merged_from"])
    assert [(each["step"], each["weight"]) for each in sources] == [(4, 0.25), (12, 0.75)]
    assert sources[0]["checkpoint"] == str(early.resolve())
    ok("export", out, f"export.registry={workspace / 'models'}")
    card = json.loads((out / "export/card/model-card.json").read_text())
    assert card["lineage"]["merged_from"] == sources
    assert harness.report(out)["lineage"]["merged_from"] == sources
    assert harness.report(out)["export"]["registered"]["version"] == 1
    stored = next((workspace / "models/store").rglob("lineage.json"))
    assert json.loads(stored.read_text()) == {"merged_from": sources}
    ok("models", "verify", "--registry", workspace / "models")
    exported = load_file(out / "export/float/model.safetensors")
    assert all(np.array_equal(exported[name], merged[name]) for name in merged)

    again = train(workspace / "again", "--from", out, "train.optimizer.lr=1e-30", "train.steps=1")
    for name, value in tensors(again, workspace).items():
        assert name.endswith("mean") or name.endswith("var") or np.allclose(value, merged[name])
    for way in (["--dir", out], ["--dir", workspace / "empty", "--from", checkpoint]):
        refused = harness.viaduct("run", out / "spec.yaml", "--resume", "train.steps=20", *way)
        assert (refused.returncode, "is an average" in refused.stderr) == (2, True), refused.stderr


def test_unrelated_weights_get_a_warning(workspace, run):
    other = train(workspace / "other", "train.seed=8", "train.steps=1")
    assert "hardly related" in ok("ckpt", "merge", run, other, "--out", workspace / "out").stderr


def test_what_cannot_be_merged_leaves_nothing(workspace, run):
    wider = train(workspace / "wider", "model.hidden=[9]", "train.steps=1")
    pruned = train(workspace / "pruned", "export.prune.epochs=0.25", "export.gate.max_total_drop=1")
    damaged = shutil.copytree(run / "ckpt/cloud/step-00000004", workspace / "damaged")
    part = next(damaged.glob("part-*"))
    part.write_bytes(part.read_bytes()[:-1] + b"x")
    before, out = sorted(workspace.iterdir()), ["--out", workspace / "out"]
    for args, code, words in (
            ([run, wider, *out], 2, "only checkpoints of one model"),
            ([run, pruned, *out], 2, "from before the pruning"),
            ([run, damaged, *out], 3, "is damaged"),
            ([run, workspace / "none", *out], 4, "none"),
            ([run, *out], 2, "at least two"),
            ([run, run], 2, "--out DIR is missing"),
            ([run, run, "--out", damaged], 6, "exists already"),
            *(([run, run, *out, "--weights", text], 2, "2 numbers above 0")
              for text in ("1", "1,2,3", "1,0", "1,-1", "1,nan", "1,inf", "1,x", "1,"))):
        result = harness.viaduct("ckpt", "merge", *args)
        assert (result.returncode, words in result.stderr) == (code, True), (args, result.stderr)
        assert sorted(workspace.iterdir()) == before


def test_an_own_loop_exports_the_average_with_its_buffers(workspace, forked):
    (workspace / "train.py").write_text(SCRIPT)
    spec = own_runs.write_spec(workspace, workspace / "train.py", ranks=(1,),
                               checkpoint={"every": 1, "keep": 9})
    own_runs.completed(spec)
    steps = [workspace / f"run/ckpt/a/step-{step:08}" for step in (2, 4)]
    out = workspace / "average"
    assert "'1.num_batches_tracked'" in ok("ckpt", "merge", *steps, "--out", out).stderr
    merged = tensors(out, workspace)
    assert_average(merged, [tensors(step, workspace) for step in steps], [1, 1])
    assert merged["1.num_batches_tracked"] == 2

    ok("export", out, "export={to: [safetensors]}")
    import torch
    scope = {}
    exec(SCRIPT[:SCRIPT.index("optimizer =")], scope)
    model, (x, y) = scope["model"].eval(), scope["data"].tensors
    model.load_state_dict({name: torch.tensor(value) for name, value in merged.items()})
    loss = torch.nn.functional.cross_entropy(model(x), y).item()
    assert harness.report(out)["final"]["eval_loss"] == pytest.approx(loss, rel=1e-5)
