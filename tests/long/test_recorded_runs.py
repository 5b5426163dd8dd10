"""Whole runs whose exports must be the model that trained, or be refused."""
import json
import subprocess
from pathlib import Path

import harness
import peft
import pytest
import torch
import transformers
from loop import own_runs
from torchrun.runs import World

SCRIPTS = Path(harness.ROOT, "tests/torchrun/scripts")


@pytest.fixture
def base(workspace):
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=33, hidden_size=16, intermediate_size=32, num_hidden_layers=1,
        num_attention_heads=2, max_position_embeddings=16, initializer_range=0.3,
    )).save_pretrained(workspace / "base")
    return workspace / "base"


def world_of(base, *ways, **top):
    return World(base.parent, SCRIPTS / "recorded.py", base, base.parent / "outputs.pt", *ways,
                 saves="out", resume_args=[], **{"export": {"to": ["huggingface"]}, **top})


def assert_as_trained(model, base):
    live = torch.load(base.parent / "outputs.pt")
    torch.testing.assert_close(model(live["tokens"]).logits, live["logits"], rtol=0, atol=1e-3)


@pytest.mark.parametrize(("way", "top", "uncompared"), [
    ("fsdp2", {}, ""), ("fsdp1", {}, "flattened"), ("killed", {}, ""), ("merges", {}, "unmerging"),
    ("local-steps", {"sync": {"between": {"mode": "local", "every": 3, "growth": 0}}}, "")])
def test_the_export_computes_what_has_trained(base, way, top, uncompared):
    world = world_of(base, way, **top)
    said = world.completed()["export"].get("uncompared", "")
    assert uncompared in said and bool(said) == bool(uncompared)
    assert said in (world.dir / "export/card/model-card.md").read_text()
    model = transformers.AutoModelForCausalLM.from_pretrained(world.dir / "export/huggingface")
    assert_as_trained(model, base)
    assert model.generation_config.eos_token_id == [7, 2]


@pytest.mark.parametrize("ways", [["fsdp2"], ["fsdp2", "changed"]], ids="-".join)
def test_a_hub_has_the_record_of_each_node(base, ways):
    """The last shard, and so its hash, lies at the second node of the second site."""
    world = world_of(base, *ways, hub=True, ranks=(1, 2))
    spec = json.loads(world.spec.read_text())
    spec["sites"][2]["nodes"] = 2
    world.spec.write_text(json.dumps(spec))
    run, joins = world.start(), [world.join("a"), *(world.join("b", "--node", at) for at in "01")]
    world.wait_for(lambda: all(each.poll() is not None for each in (run, *joins)))
    exported = world.dir / "export/huggingface"
    if "changed" in ways:
        said = " ".join(world.terminal().split())
        assert "lm_head.weight, and the export has other values" in said and not exported.exists()
        return
    assert "uncompared" not in world.ends(run)["export"]
    model = transformers.AutoModelForCausalLM.from_pretrained(exported)
    assert_as_trained(model, base)
    assert model.generation_config.eos_token_id == [7, 2]


@pytest.mark.parametrize(("ways", "words"), [
    (["stored"], ""), ([], "config.rope_parameters"),
    (["stored", "changed"], "lm_head.weight, and the export has other values")])
def test_the_default_export_of_an_adapter_fits_the_files_of_its_base(base, ways, words):
    world = world_of(base, *ways, ranks=(1,), export={})
    report, folder = world.completed(), world.dir / "export/float"
    if words:
        assert words in " ".join(world.terminal().split()) and not folder.exists()
        return
    assert "uncompared" not in report["export"]
    assert_as_trained(peft.PeftModel.from_pretrained(
        transformers.AutoModelForCausalLM.from_pretrained(base), folder), base)
    generation = transformers.GenerationConfig.from_pretrained(folder / "extras/base")
    assert generation.eos_token_id == [7, 2]
    assert transformers.AutoConfig.from_pretrained(folder / "extras/base").vocab_size == 33


def test_an_encrypted_run_has_an_encrypted_record(base):
    subprocess.run(["age-keygen", "-o", base / "run.key"], check=True, capture_output=True)
    world = world_of(base, ranks=(1,), encryption={"key": str(base / "run.key")})
    assert "uncompared" not in world.completed()["export"]
    assert not any(b"lora_A.default" in path.read_bytes()
                   for path in (world.dir / "state").rglob("*") if path.is_file())


def test_one_changed_number_in_another_ranks_shard_is_found(base):
    world = world_of(base, "fsdp2", "changed")
    world.start().wait()
    assert "lm_head.weight, and the export has other values" in " ".join(world.terminal().split())
    assert "export again with: " in world.terminal() and "resume with" not in world.terminal()
    assert not (world.dir / "export/huggingface").exists()
    assert (world.site("a") / "out/adapter_model.safetensors").exists()


def test_an_own_loop_keeps_the_stop_token_that_it_has_set_while_training(base):
    spec = own_runs.write_spec(base.parent, SCRIPTS / "recorded_loop.py", base, ranks=(1,),
                               export={"to": ["huggingface"]})
    assert "uncompared" not in own_runs.completed(spec)["export"]
    generation = base.parent / "run/export/huggingface/generation_config.json"
    assert json.loads(generation.read_text())["eos_token_id"] == [7, 2]
