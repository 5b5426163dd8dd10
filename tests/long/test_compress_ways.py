"""Ways to export that cost too much for CI: each needs a start of a tool, or gigabytes."""
import json
import os
import sys
from pathlib import Path

import pytest
import torch
import transformers
from serve_triton_setup import install_triton
from torch import nn

sys.path.append(str(Path(__file__).resolve().parents[1] / "compress"))
import export_rig  # noqa: E402
import tiny_llama  # noqa: E402
from export_rig import answer_of, fit, published  # noqa: E402

from viaduct import compress  # noqa: E402
from viaduct.compress import llm_compressor  # noqa: E402
from viaduct.compress.search import Way  # noqa: E402


@pytest.mark.parametrize("method", ["W8A16", "W8A8 dynamic", "W8A8 static", "W4A16 GPTQ"])
def test_each_method_of_llm_compressor(method, tmp_path, monkeypatch):
    export_rig.install("llmcompressor")
    words = tiny_llama.tokenizer()
    model, data = tiny_llama.new_model(words), tiny_llama.samples(words)
    tokens = torch.stack([sample["input_ids"] for sample in data])[::4]
    fit(model, lambda: model(tokens, labels=tokens).loss, 12, lr=0.02)
    monkeypatch.setattr(llm_compressor.Compressor, "ways", lambda self, *_: [
        Way(method, 8, lambda folder: self._write(method, folder))])
    answer = answer_of(tmp_path, model, data, ["compressed-tensors"], {}, tokenizer=words)
    assert "failure" not in answer, answer["failure"]
    record = published(answer)["compressed-tensors"]
    assert record["value"] != record["trained_value"]
    config = json.loads((tmp_path / "compressed-tensors/config.json").read_text())
    values = config["quantization_config"]["config_groups"]["group_0"]["input_activations"]
    assert bool(values) == method.startswith("W8A8")


@pytest.mark.parametrize("scheme", ["auto", "static"])
def test_a_language_model_with_adapters_as_onnx(scheme, tmp_path):
    torch.manual_seed(1)
    model = tiny_llama.with_adapters(transformers.LlamaForCausalLM(transformers.LlamaConfig(
        vocab_size=512, hidden_size=64, intermediate_size=128, num_hidden_layers=1,
        num_attention_heads=2, tie_word_embeddings=True, use_cache=False)))
    tokens = (torch.arange(64)[:, None] * 7 + torch.arange(12)) % 512
    fit(model, lambda: model(tokens, labels=tokens).loss, 10)
    data = [{"input_ids": row, "attention_mask": torch.ones_like(row)} for row in tokens]
    answer = answer_of(tmp_path, model, data, ["onnx"], {"scheme": scheme, "skip": ["q_proj"]})
    files = published(answer)
    assert files["float"]["value"] == pytest.approx(files["float"]["trained_value"], rel=1e-4)
    assert files["quantized"]["metric"] == "perplexity"
    assert b"lora_" not in (tmp_path / "float/model.onnx").read_bytes()
    assert scheme == "static" or files["quantized"]["bytes"] < 0.7 * files["float"]["bytes"]


def test_triton_judges_each_candidate_of_auto(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(install_triton(tmp_path / "triton")), prepend=os.pathsep)
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(64, 256), nn.Linear(256, 4))
    points = torch.randn(32, 64)
    data = torch.utils.data.TensorDataset(points, model(points).argmax(1))
    request = {"max_drop": 1, "max_total_drop": 1, "serve": {"limits": {"memory_mib": 1}}}
    answer = answer_of(tmp_path / "a", model, data, ["onnx"], {"bits": 4}, request=request)
    (missed,) = answer["models"][1:]
    assert "(misses 1)" in missed["server"]["text"] and list(published(answer)) == ["float"]

    request["serve"] = {"limits": {"min_accuracy": 0.5}}
    answer = answer_of(tmp_path / "b", model, data, ["onnx"], {"bits": 4}, request=request)
    chosen = published(answer)["quantized"]
    assert chosen["server"]["score"] == pytest.approx(chosen["value"], abs=0.1)


def test_a_model_above_2_gb(tmp_path):
    torch.manual_seed(1)
    width = 4096
    model = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(33)))
    with torch.no_grad():
        for layer in model:
            layer.weight.mul_(0.1).add_(torch.eye(width))
    labels = torch.arange(16)
    data = torch.utils.data.TensorDataset(nn.functional.one_hot(labels, width).float(), labels)
    files = published(answer_of(tmp_path, model, data, ["onnx"], {"scheme": "weight-only"}))
    assert files["float"]["bytes"] > 2**31 > 3 * files["quantized"]["bytes"]
    assert compress.score(tmp_path / "quantized", tmp_path / "evaluation").value == 1
