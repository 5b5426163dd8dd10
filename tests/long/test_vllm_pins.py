"""The libraries that the default vLLM asks for read our folders. Downloads its wheel: 220 MB.

vLLM itself needs a GPU, and does not run. The reader has our torch, not vLLM's.
"""
import email
import json
import re
import sys
import zipfile

import pytest
import torch
import transformers
from installing import ROOT, call
from packaging.requirements import Requirement

sys.path.append(str(ROOT / "tests/compress"))
import export_rig  # noqa: E402
import tiny_llama  # noqa: E402

from viaduct.serve import servers  # noqa: E402
from viaduct.serve.settings import Settings  # noqa: E402
from viaduct.serve.versions import Version  # noqa: E402

FOLDER = ROOT / f"build/vllm-{servers.VLLM_VERSION}"
READERS = ("transformers", "tokenizers", "compressed-tensors")
ROPE = {"rope_type": "linear", "factor": 4.0, "rope_theta": 500000.0}
READ = """
import json, sys, torch, transformers, compressed_tensors
found = {"files": [transformers.__file__, compressed_tensors.__file__]}
for kind in "huggingface", "compressed-tensors":
    folder = f"{sys.argv[1]}/{kind}"
    config = transformers.AutoConfig.from_pretrained(folder)
    for group in getattr(config, "quantization_config", {}).get("config_groups", {}).values():
        compressed_tensors.quantization.QuantizationArgs.model_validate(group["weights"])
    ids = transformers.AutoTokenizer.from_pretrained(folder)(sys.argv[2])["input_ids"]
    logits = transformers.AutoModelForCausalLM.from_pretrained(folder)(torch.tensor([ids])).logits
    found[kind] = [config.rope_parameters, ids, logits.tolist()]
print(json.dumps(found))
"""


def pip(verb, *words):
    call(sys.executable, "-m", "pip", verb, "--no-deps", "--only-binary=:all:", *words,
         PIP_CONSTRAINT="")


@pytest.fixture(scope="module")
def wheel():
    pip("download", "--dest", FOLDER, f"vllm=={servers.VLLM_VERSION}")
    with zipfile.ZipFile(next(FOLDER.glob("vllm-*.whl"))) as archive:
        yield archive


@pytest.fixture(scope="module")
def exported(tmp_path_factory):
    """The folder, the tokens of a sentence, and the trained model's logits for them."""
    export_rig.install("llmcompressor")
    folder, words = tmp_path_factory.mktemp("export"), tiny_llama.tokenizer()
    config = tiny_llama.new_model(words).config
    config.rope_parameters = dict(ROPE)
    model, data = transformers.LlamaForCausalLM(config), tiny_llama.samples(words)
    tokens = torch.stack([sample["input_ids"] for sample in data])[::4]
    export_rig.fit(model, lambda: model(tokens, labels=tokens).loss, 12, lr=0.02)
    ids = words(tiny_llama.SENTENCES[0])["input_ids"]
    logits = model(torch.tensor([ids])).logits
    answer = export_rig.answer_of(folder, model, data, ["huggingface", "compressed-tensors"],
                                  {"scheme": "weight-only", "bits": 8}, tokenizer=words)
    assert "failure" not in answer, answer["failure"]
    return folder, ids, logits


@pytest.mark.parametrize("end", ["oldest", "newest"])
def test_both_ends_of_its_pins_read_an_export(wheel, exported, end, tmp_path):
    metadata = email.message_from_bytes(
        wheel.read(f"vllm-{servers.VLLM_VERSION}.dist-info/METADATA"))
    pins = [line for line in metadata.get_all("Requires-Dist") if Requirement(line).name in READERS]
    assert len(pins) == len(READERS)
    lowest = READERS if end == "oldest" else "tokenizers"       # transformers limits it further
    pip("install", "--no-compile", "--target", tmp_path,
        *(pin.replace(">=", "==") if pin.startswith(lowest) else pin for pin in pins))
    folder, ids, logits = exported
    found = json.loads(call(
        sys.executable, "-c", READ, folder, tiny_llama.SENTENCES[0], **servers.ENVIRONMENT,
        PYTHONPATH=f"{tmp_path}:{ROOT}/build/compress/llmcompressor").stdout.splitlines()[-1])
    assert all(path.startswith(str(tmp_path)) for path in found["files"])
    for kind, tolerance in ("huggingface", 1e-5), ("compressed-tensors", 0.1):
        assert found[kind][:2] == [ROPE, ids]
        torch.testing.assert_close(torch.tensor(found[kind][2]), logits, rtol=0, atol=tolerance)


def test_its_source_has_the_names_that_we_use(wheel):
    assert b'"rope_parameters"' in wheel.read("vllm/model_executor/models/llama.py")
    words = servers.arguments(Version("chat", 1, "huggingface", FOLDER, "", None),
                              Settings(cache_mib=1, context=8, instances=1),
                              servers.Place("folder", "host", 1, 2))
    options = {word.partition("=")[0] for word in words[2:]} - {"--host", "--port"}
    known = re.findall(r'"(--[a-z-]+)"', wheel.read("vllm/engine/arg_utils.py").decode())
    assert options and options <= set(known)
    metrics = wheel.read("vllm/v1/metrics/loggers.py")
    assert b'"vllm:generation_tokens"' in metrics and b'"vllm:e2e_request_latency_' in metrics
