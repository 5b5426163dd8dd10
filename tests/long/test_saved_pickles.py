"""The export of a run whose program saves with `torch.save`."""
import json
import subprocess
import sys

import harness
import safetensors.torch
import torch
from torchrun.runs import World

from viaduct.torchrun.export import first_save
from viaduct.torchrun.export.source import Source

TRAINS = """
import argparse, os, pathlib, sys, time, torch
from torch import nn
def net(scale):
    model = nn.Linear(1, 2)
    model.load_state_dict({"weight": torch.tensor([[-scale], [scale]]), "bias": torch.zeros(2)})
    return model
model = net(1.0)
optimizer = torch.optim.SGD(model.parameters(), lr=0.0, momentum=0.9)
def step():
    model(torch.ones(1)).sum().backward()
    optimizer.step()
os.makedirs("out", exist_ok=True)
step()
torch.save({"model": net(-2.0).state_dict()}, "out/best.pt")
step()
torch.save({"model": model.state_dict(prefix="module._orig_mod."), "args": argparse.Namespace(),
            "optimizer": optimizer.state_dict(), "norm": {"mean": torch.ones(2)},
            "ids": torch.arange(150_000),
            **({"ema": net(3.0).state_dict()} if sys.argv[1:] else {})}, "out/last.pt")
while os.path.exists("hold"):
    step()
    time.sleep(0.05)
"""
GIVES = """
import torch
def export():
    model = torch.nn.Linear(1, 2)
    {}
    return {{"model": model, "eval": [(torch.tensor([x]), int(x > 0)) for x in (-1.0, 2.0)], {}}}
"""
LOADS = 'model.load_state_dict(torch.load("../sites/a/out/best.pt")["model"])'


def world_of(folder, *args, **top):
    (folder / "train.py").write_text(TRAINS)
    return World(folder, folder / "train.py", *args, ranks=(1,), saves="out", export={}, **top)


def scale_of(world):
    return safetensors.torch.load_file(world.dir / "export/float/model.safetensors")["weight"][1]


def give(workspace, line="", keys=""):
    (workspace / "gives.py").write_text(GIVES.format(line, keys))
    return str(workspace / "gives.py")


def test_a_nested_save_is_exported_and_the_rest_is_named(workspace):
    world = world_of(workspace)
    saved = world.completed()["export"]["saved"]
    assert (saved["path"], saved["left_out"]) == ("last.pt", "best.pt")
    assert scale_of(world) == 1 and "best.pt" in world.terminal()
    values = safetensors.torch.load_file(world.dir / "export/float/extras/values.safetensors")
    torch.testing.assert_close(values, {"norm.mean": torch.ones(2)})
    for name in "model-card.md", "model-card.html":
        card = (world.dir / "export/card" / name).read_text()
        assert "best.pt" in card and "ONNX Runtime" not in card and ">0.000<" not in card

    give(workspace, LOADS)
    code = world.viaduct("export", world.dir, "export.script=../gives.py").wait()
    assert code == 0, world.story()
    report = harness.report(world.dir)["export"]
    assert (report["saved"]["path"], report["models"][0]["score"]) == ("best.pt", 0)
    assert scale_of(world) == -2

    (copy,) = {path.parent for path in world.dir.rglob("state-index.json")
               if "last.pt" in Source(path.parent).files}
    for line, keys, words in (("", "", ""), ("", '"weights": "final.pt"', ""),
                              ("model = torch.nn.Linear(1, 3)", "", "size mismatch"),
                              ("model = torch.nn.Linear(1, 2, False)", "", 'Unexpected key'),
                              ("model.extra = torch.nn.Linear(1, 1)", "", "Missing key")):
        wishes = {"file": give(workspace, line, keys), "program": ""}
        said = first_save.problem(str(copy), wishes)
        assert words in said and bool(said) == bool(words)

    # The process beside the training still gives its answer, but cannot change the last save.
    last = world.site("a") / "out/last.pt"
    before = last.read_bytes()
    give(workspace, f"""model = torch.nn.Linear(1, 3)
    import contextlib, os
    for change in (lambda path: torch.save(1, path), os.remove, lambda path: open(path + "x", "w")):
        with contextlib.suppress(OSError, RuntimeError):
            change({str(last)!r})""")
    said = subprocess.run([sys.executable, "-m", first_save.__name__, copy, json.dumps(wishes)],
                          cwd=harness.ROOT / "python", stdout=subprocess.PIPE, text=True,
                          check=True).stdout
    assert "size mismatch" in said and last.read_bytes() == before
    assert sorted(path.name for path in last.parent.iterdir()) == ["best.pt", "last.pt"]


def test_weights_that_export_has_changed_are_not_replaced(workspace):
    world = world_of(workspace)
    world.completed()
    for keys, code in ("", 3), ('"weights": False', 0):
        give(workspace, f"{LOADS}; model.weight.data *= 2", keys)
        assert world.viaduct("export", world.dir, "export.script=../gives.py").wait() == code, (
            world.story())
    assert "has not the weights of that save" in " ".join(world.terminal().split())
    assert scale_of(world) == -4


def test_the_first_save_names_the_choice_that_the_export_will_need(workspace):
    world = world_of(workspace, "ema")
    world.patience_s = 90
    (workspace / "train.py").write_text(TRAINS.replace('torch.save({"model": net', "({0: net"))
    (world.site("a") / "hold").touch()
    give(workspace)
    run = world.start("export.script=../gives.py", VIADUCT_EXPORT_TRIAL="on")
    world.wait_for(lambda: "the export will fail: " in " ".join(world.terminal().split()))
    assert "':ema', ':model'" in " ".join(world.terminal().split())
    (world.site("a") / "hold").unlink()
    assert run.wait() == 3
    give(workspace, keys='"weights": ":ema"')
    assert world.viaduct("export", world.dir).wait() == 0, world.story()
    assert torch.equal(scale_of(world), torch.tensor([3.0]))


def test_named_files_reach_the_registry(workspace):
    world = world_of(workspace)
    world.completed()
    give(workspace, keys='"files": ["best.pt"]')
    assert world.viaduct("export", world.dir, "export.script=../gives.py",
                         "export.to=[onnx]").wait() == 0, world.story()
    done = harness.viaduct("models", "register", world.dir, "--registry", workspace / "models")
    assert done.returncode == 0, done.stderr
    for folder in world.dir / "export/float", *(workspace / "models/store").glob("*/1"):
        (extras,) = folder.rglob("extras")
        assert sorted(path.name for path in extras.iterdir()) == ["best.pt", "values.safetensors"]
        assert (extras / "best.pt").read_bytes() == (world.site("a") / "out/best.pt").read_bytes()
    assert [*(workspace / "models/store").glob("*/1")]


def test_a_failed_export_costs_neither_the_training_nor_an_earlier_export(workspace, tools):
    def contents(*folders):
        return {path: path.read_bytes() for folder in folders for path in folder.rglob("*")
                if path.is_file()}

    world = world_of(workspace, "ema", checkpoint={"to": ["rclone://disk/run"]})
    give(workspace)
    tools("store")
    world.failed("export.script=../gives.py", RCLONE_CONFIG_DISK_TYPE="alias",
                 RCLONE_CONFIG_DISK_REMOTE=str(workspace / "store"))
    assert [*(workspace / "store").rglob("step-00000002*")]
    saves = contents(world.dir / "ckpt", world.site("a") / "out")
    give(workspace, keys='"weights": ":ema"')
    assert world.viaduct("export", world.dir).wait() == 0, world.story()
    assert scale_of(world) == 3 and harness.report(world.dir)["status"] == "completed"
    exported = contents(world.dir / "export/float", world.dir / "export/card")
    for line, keys, code in (("", "", 3), ("", '"files": ["none"]', 3),
                             ("import os; os.abort()", "", 75)):
        give(workspace, line, keys)
        assert world.viaduct("export", world.dir).wait() == code, world.story()
        assert contents(world.dir / "export/float", world.dir / "export/card") == exported
        assert contents(world.dir / "ckpt", world.site("a") / "out") == saves
        assert harness.report(world.dir)["status"] == "completed"
