"""Each way to save a model, from a run to the export's weights."""
import shutil
import subprocess
import types

import harness
import pytest
import safetensors.torch
import torch
import transformers
from torchrun.runs import World

from viaduct.compress.batches import Data, FirstBatches, count_of
from viaduct.compress.needs import ExportError
from viaduct.torchrun.export import files, work
from viaduct.torchrun.export.saves.entries import Layout
from viaduct.torchrun.export.source import Source

BEGINS = """
import functools, os, torch, torch.distributed as dist
from torch import nn
dist.init_process_group("gloo")
torch.manual_seed(0)
os.makedirs("out", exist_ok=True)
model = nn.Sequential(nn.Linear(5, 7), nn.Linear(7, 3))
optimizer_of = functools.cache(lambda model: torch.optim.AdamW(model.parameters()))
def step():
    optimizer = optimizer_of(model)
    model(torch.ones(2, model[0].in_features)).sum().backward()
    optimizer.step()
    return optimizer
"""
SHARDS = """
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.state_dict import get_state_dict
from torch.distributed.fsdp import fully_shard
fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (2,)))
dcp.save(dict(zip(("model", "optimizer"), get_state_dict(model, step()))), checkpoint_id="out/1")
torch.save({name: each.full_tensor() for name, each in model.state_dict().items()}, "wanted.pt")
"""
LARGE = """
model = nn.Sequential(nn.Linear(3001, 3001), nn.Linear(3001, 3001))
step()
torch.save(model.state_dict(), "wanted.pt")
torch.save({"model": model.state_dict(), "mean": 0.5}, "out/last.pt")
"""
PRETRAINED = """
import transformers
model = transformers.GPT2LMHeadModel(transformers.GPT2Config(
    vocab_size=16, n_embd=8, n_layer=1, n_head=2, architectures=["GPT2LMHeadModel"])).eval()
tokens, optimizer = torch.arange(8)[None], torch.optim.AdamW(model.parameters())
model(tokens, labels=tokens).loss.backward()
optimizer.step()
model.config.save_pretrained("out")
torch.save(model.state_dict(), "out/pytorch_model.bin")
torch.save(model(tokens).logits, "wanted.pt")
"""
NORMALIZER = """
import safetensors.torch
step()
safetensors.torch.save_file({"mean": torch.ones(3)}, "out/norm.safetensors")
"""
TWICE = """
step()
for name in "best", "last":
    torch.save({"model": model.state_dict(), "name": name}, f"out/{name}.pt")
torch.save(model.state_dict(), "wanted.pt")
step()
torch.save({"logits": torch.ones(9, 3)}, "out/predictions.pt")
"""


def world_of(workspace, text, ranks=(1,), **top):
    (workspace / "train.py").write_text(BEGINS + text)
    return World(workspace, workspace / "train.py", ranks=ranks, saves="out", export={}, **top)


def assert_exported(world, folder=None):
    found = safetensors.torch.load_file(
        (folder or world.dir / "export/float") / "model.safetensors")
    torch.testing.assert_close(found, torch.load(world.site("a") / "wanted.pt"), rtol=0, atol=0)


def last_copy(world):
    return Source(world.dir / harness.report(world.dir)["checkpoint"]["path"])


def test_the_shards_of_fsdp2_at_two_sites(workspace):
    world = world_of(workspace, SHARDS, ranks=(1, 1))
    assert world.completed()["export"]["saved"] == {"path": "1/.metadata", "step": 1}
    assert_exported(world)


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_a_file_of_several_pieces(workspace, tools, monkeypatch, is_encrypted):
    key, top = workspace / "run.key", {}
    if is_encrypted:
        tools("store")
        subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
        top = {"encryption": {"key": str(key)}}
    world = world_of(workspace, LARGE, **top)
    assert world.completed()["export"]["saved"]["path"] == "last.pt"
    if is_encrypted:
        assert not [*world.dir.rglob("*.safetensors")]
        subprocess.run(["age", "-d", "-i", key, "-o", workspace / "model.safetensors",
                        world.dir / "export/float/model.safetensors.age"], check=True)
        assert_exported(world, workspace)
        assert (world.dir / "export/float/extras/values.safetensors.age").exists()
        return
    assert_exported(world)
    source = last_copy(world)
    saved = source.choose(None, True)
    assert len(source.copy.pieces(source.files["last.pt"].content)) > 1
    monkeypatch.setattr(shutil, "disk_usage", lambda _: types.SimpleNamespace(free=100 << 20))
    with pytest.raises(ExportError, match="Make room"):
        files.unpack(source, saved, source.weights(saved, Layout()), workspace / "bin")


def test_a_pickle_beside_a_config_becomes_a_folder_of_transformers(workspace):
    world = world_of(workspace, PRETRAINED)
    world.completed()
    found = transformers.AutoModelForCausalLM.from_pretrained(world.dir / "export/float")
    assert torch.equal(found(torch.arange(8)[None]).logits,
                       torch.load(world.site("a") / "wanted.pt"))


def test_equal_saves_are_one_model_and_later_predictions_are_none(workspace):
    world = world_of(workspace, TWICE)
    assert not world.completed()["export"].get("warning")
    assert_exported(world)


def test_a_normalizer_as_safetensors_is_not_the_model(workspace):
    world = world_of(workspace, NORMALIZER + TWICE)
    world.completed()
    assert_exported(world)
    assert list(safetensors.torch.load_file(
        world.dir / "export/float/extras/values.safetensors")) == ["norm.mean"]


def test_safetensors_before_a_later_model_are_not_exported(workspace):
    world = world_of(workspace, NORMALIZER.replace("norm.", "warmup.") + TWICE)
    assert "may be warmup.safetensors or" in world.completed()["export"]["missing"]
    assert not (world.dir / "export/float").exists()


def test_an_evaluation_knows_its_total():
    rows = Data([(torch.ones(1), 0)] * 50, 4)
    assert [count_of(FirstBatches(rows, count)) for count in (9, 99)] == [3, 13]
    assert count_of(Data(work.OwnText(None, 0))) == work.BATCHES
    assert count_of(FirstBatches((row for row in rows), 9)) is None
