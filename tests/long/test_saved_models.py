"""From the folder of a `parallel: torchrun` program to a server's answer."""
import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import harness
import pytest
import torch
import transformers
from serve_rig import Models, Served
from torchrun.runs import World

from viaduct.compress.needs import ExportError
from viaduct.torchrun.export import models, work

sys.path.append(str(harness.ROOT / "tests/compress"))
import export_rig  # noqa: E402
import tiny_llama  # noqa: E402

TRAINS = """
import sys, torch, torch.distributed as dist, transformers
sys.path.append(sys.argv[2])
import tiny_llama
dist.init_process_group("gloo")
torch.manual_seed(1)
words = transformers.AutoTokenizer.from_pretrained(sys.argv[1])
model = tiny_llama.with_adapters(transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1]))
ddp = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(ddp.parameters(), lr=0.01)
tokens = words(["<s>" + "The fox finds a river. " * 5], add_special_tokens=False,
               return_tensors="pt")["input_ids"]
for step in range(30):
    ddp(tokens, labels=tokens).loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if dist.get_rank() == 0 and step in (0, 29):
        model.save_pretrained(f"out/checkpoint-{step + 1}")
"""
COPIES = "import shutil, sys; shutil.copytree(sys.argv[1], 'out', dirs_exist_ok=True)"
SAMPLES = """
import torch
def export():
    rows = torch.randint(16, (40, 6), generator=torch.Generator().manual_seed(1))
    return {"eval": [{"input_ids": row, "labels": 0} for row in rows]}
"""


def test_an_adapter_at_an_encrypted_hub_is_served(workspace: Path, tools: Callable[..., None],
                                                  monkeypatch: pytest.MonkeyPatch) -> None:
    tools("llama", "traefik", "store")
    export_rig.install("converter")
    words, base, key = tiny_llama.tokenizer(), workspace / "base", workspace / "run.key"
    tiny_llama.new_model(words).save_pretrained(base)
    words.save_pretrained(base)
    subprocess.run(["age-keygen", "-o", key], check=True, capture_output=True)
    (workspace / "train.py").write_text(TRAINS)
    world = World(workspace, workspace / "train.py", base, Path(tiny_llama.__file__).parent,
                  saves="out", hub=True, encryption={"key": str(key)},
                  export={"to": ["safetensors", "gguf"], "quantize": {"bits": 8},
                          "registry": str(workspace / "models")})
    hub = world.start(OMP_NUM_THREADS="1")
    sites = [world.join(name, f"encryption.key={key}") for name in "ab"]
    hub.wait(900)
    told = world.ends(hub)["export"]
    assert [site.wait() for site in sites] == [0, 0]
    assert told["saved"] == {"path": "checkpoint-30/adapter_model.safetensors", "step": 30}
    assert [told["served"][name] for name in ("method", "metric", "passed")] == [
        "Q8_0", "perplexity", True]
    assert told["on_generated_text"] and told["evaluation"] is None
    assert not [*world.dir.rglob("*.safetensors"), *world.dir.rglob("*.gguf")]

    monkeypatch.setenv("VIADUCT_KEY", str(key))
    registry = Models(workspace / "models", "world")
    registry("promote", "world", 1)
    prompt = words("<s>The fox finds a river. The fox", add_special_tokens=False)["input_ids"]
    with Served(registry, workspace / "server") as served:
        _, _, text = served.request("/completion", {"prompt": prompt, "n_predict": 3,
                                                    "temperature": 0})
    saved = transformers.AutoModelForCausalLM.from_pretrained(world.site("a") / "out/checkpoint-30")
    wanted = saved.generate(torch.tensor([prompt]), max_new_tokens=3, do_sample=False)[0, -3:]
    assert json.loads(text)["content"].strip() == words.decode(wanted).strip()


def test_a_classifier_needs_samples_for_its_gate(workspace: Path) -> None:
    torch.manual_seed(1)
    model = transformers.BertForSequenceClassification(transformers.BertConfig(
        vocab_size=16, hidden_size=16, num_hidden_layers=1, num_attention_heads=2,
        intermediate_size=16))
    model.classifier.bias.data[0] = 1
    model.save_pretrained(workspace / "trained", max_shard_size="20KB")
    (workspace / "trained/training_args.bin").write_text("a pickle")
    world = World(workspace, "python3", "-c", COPIES, workspace / "trained", ranks=(1,),
                  saves="out", export={"to": ["safetensors", "huggingface"]})
    assert world.completed()["export"]["served"]["passed"] is None
    weights = world.dir / "export/float/model.safetensors"
    assert {path.name for path in weights.parent.iterdir()} == {"config.json", weights.name}
    torch.testing.assert_close(models.load("pretrained", weights, None).state_dict(),
                               model.state_dict(), rtol=0, atol=0)
    with pytest.raises(ExportError, match="needs samples"):
        work.export({"formats": ["onnx"], "dir": workspace}, {}, "pretrained", weights,
                    {"models": []})
    with pytest.raises(ExportError, match="is not the saved one"):
        models.load("bare", weights, model.bert)

    (workspace / "work/samples.py").write_text(SAMPLES)
    wishes = "export={script: samples.py, quantize: {scheme: dynamic}, registry: models}"
    assert world.viaduct("export", world.dir, wishes).wait() == 0, world.story()
    told = harness.report(world.dir)["export"]
    assert (told["served"]["folder"], told["served"]["score"]) == ("quantized", 1)
    assert (told["registered"]["version"], told["evaluation"]["samples"]) == (1, 40)
