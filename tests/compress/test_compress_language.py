"""Formats of language models, written and judged by the real llama.cpp and llm-compressor."""
import contextlib
import copy
import json
import math
import os
import shutil
import subprocess
import sys
from pathlib import Path
from unittest import mock

import export_rig
import harness
import pytest
import tiny_llama
import torch
import transformers
from export_rig import answer_of, fit, published
from loop import forks
from safetensors.torch import load_file
from serve_rig import Models, Served

from viaduct import compress
from viaduct.compress import evaluation, importance, llama_cpp, pretrained
from viaduct.compress.layers import Layers
from viaduct.compress.needs import ExportError


@pytest.fixture(scope="module")
def python():
    """Its forks have transformers, offline as the export's tools have it."""
    with contextlib.ExitStack() as stack:
        with mock.patch.dict(os.environ, HF_HUB_OFFLINE="1", HF_DATASETS_OFFLINE="1"):
            path = stack.enter_context(forks.python(
                "transformers.trainer", "transformers.models.llama.modeling_llama"))
        yield path


def path_with(python):
    return f"{Path(python).parent}{os.pathsep}{os.environ['PATH']}"


@pytest.fixture(scope="module")
def base(python, tools, tmp_path_factory):
    """A folder with a model that has begun to learn the sentences."""
    tools("llama")
    export_rig.install("converter", "llmcompressor")
    words, folder = tiny_llama.tokenizer(), tmp_path_factory.mktemp("base")
    model = tiny_llama.new_model(words)
    tokens = torch.stack([sample["input_ids"] for sample in tiny_llama.samples(words)])
    lr = 0.02 if harness.FULL else 0.001        # a small vocabulary is learned much sooner
    fit(model, lambda: model(tokens[::4], labels=tokens[::4]).loss, 12, lr=lr)
    model.save_pretrained(folder)
    words.save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def run(base, program, python):
    """The folder of a run that trained adapters, and its terminal's text."""
    with harness.workspace() as top:
        spec = Path(top) / "job.yaml"
        spec.write_text(json.dumps({
            "viaduct": "v1", "name": "chat", "parallel": "script",
            "worker": {"program": tiny_llama.__file__, "args": [str(base)]},
            "sites": [{"name": "a", "via": "local", "ranks": 1, "threads": 1}],
            "export": {"to": ["huggingface", "gguf"], "quantize": {"scheme": "auto"},
                       "gate": {"max_drop": 0.1}},
            "serve": {"limits": {"p99_ms": 1e6, "memory_mib": 100_000}}}))
        done = harness.run(spec, Path(top) / "run", timeout=300, PATH=path_with(python),
                           VIADUCT_SPARE="off",
                           VIADUCT_EXPORT_TRIAL="on" if harness.FULL else "off")
        assert done.returncode == 0, done.stderr + harness.logs(Path(top) / "run")
        yield Path(top) / "run", done.stdout + done.stderr


def test_the_smallest_gguf_that_passes_is_to_be_served(run, base):
    folder, said = run
    told = harness.report(folder)["export"]
    served, (larger,) = told["served"], told["rejected"]
    assert [m["folder"] for m in told["models"]] == ["float", "huggingface", "gguf"]
    assert (served["method"], larger["method"]) == ("Q4_K_M with importance matrix", "Q8_0")
    assert larger["passed"] and larger["server"]["passed"]
    assert served["method"] in (folder / "export/card/model-card.md").read_text()
    written = (folder / "export/gguf/model.gguf").read_bytes()
    assert b"quantize.imatrix.file" in written and b"attempt-" not in written
    assert served["bytes"] == (folder / "export/gguf/model.gguf").stat().st_size < larger["bytes"]
    assert (served["metric"], served["base_model"]) == ("perplexity", str(base))
    # llama.cpp and PyTorch have scored the same tokens.
    assert larger["score"] == pytest.approx(larger["trained_score"], rel=0.02)
    assert "perplexity" in said and "export/gguf" in said
    assert "perplexity" in (folder / "export/card/model-card.md").read_text()
    assert {path.name for path in (folder / "export").iterdir()} == {
        "float", "huggingface", "gguf", "evaluation", "card", "result.json"}


def test_each_candidate_has_a_speed(run):
    told = harness.report(run[0])["export"]
    speeds = [m["speed"] for m in told["models"] + told["rejected"]]
    assert [s["engine"].split()[0] for s in speeds] == ["PyTorch"] * 2 + ["llama.cpp"] * 2
    assert all(s["per"] == "token" and s["ms"] > 0 for s in speeds)


def test_a_build_without_the_instructions_of_the_cpu_is_noticed():
    line = "system_info: n_threads = 1 / 2 | CPU : SSE3 = 1 | {}OPENMP = 1 |"
    assert llama_cpp.wastes_avx2(line.format(""), "flags : avx avx2")
    assert not llama_cpp.wastes_avx2(line.format("AVX2 = 1 | "), "flags : avx avx2")
    assert not llama_cpp.wastes_avx2(line.format(""), "Features : fp asimd")
    assert not llama_cpp.wastes_avx2("", "flags : avx avx2")


def test_the_figures_of_the_server_reach_the_card_and_the_audit_log(run, workspace):
    card = run[0] / "export/card"
    server = json.loads((card / "model-card.json").read_text())["export"]["served"]["server"]
    assert (server["name"], server["metric"], server["passed"]) == ("llama.cpp", "perplexity", True)
    assert 0 < server["p50_ms"] <= server["p99_ms"] and server["score"] > 1
    assert server["memory_bytes"] > 1 << 20 and "(within 100000)" in server["text"]
    for text in ((card / "model-card.md").read_text(), (card / "model-card.html").read_text(),
                 run[1]):
        assert server["text"] in text
    models = Models(workspace / "models", "chat")
    models.register(run[0])
    assert models.log(1) == [("gate", server["text"])]
    models("verify")


def test_the_merged_folder_computes_what_the_adapters_do(run, base):
    import peft
    export, load = run[0] / "export", transformers.AutoModelForCausalLM.from_pretrained
    tokens = torch.arange(100, 110)[None]
    merged, before = load(export / "huggingface")(tokens).logits, load(base)(tokens).logits
    adapted = peft.PeftModel.from_pretrained(load(base), export / "float")(tokens).logits
    torch.testing.assert_close(merged, adapted, rtol=1e-3, atol=1e-3)
    assert (merged - before).abs().max() > 0.1
    assert load_file(export / "huggingface/model.safetensors").keys() == \
        load_file(base / "model.safetensors").keys()


def test_folders_of_two_formats_are_compared_on_stored_inputs(run, base):
    export = run[0] / "export"
    served = harness.report(run[0])["export"]["served"]
    told = compress.compare(base, export / "gguf", export / "evaluation", 0.02)
    assert told["champion"] == pytest.approx(served["score"], rel=1e-3)
    assert told["candidate"] > told["champion"] and not told["passed"]
    loss = harness.report(run[0])["final"]["eval_loss"]
    assert compress.score(export / "huggingface", export / "evaluation").value == pytest.approx(
        math.exp(loss), rel=1e-3)


def test_a_table_without_its_last_line_is_made_again(run, monkeypatch):
    path = run[0] / "export/gguf/model.gguf"
    windows = llama_cpp.Windows(path, evaluation.load(run[0] / "export/evaluation").text)
    tables, run_tool = [], llama_cpp.run_tool
    monkeypatch.setattr(llama_cpp, "run_tool",
                        lambda *args, **more: tables.append(run_tool(*args, **more)) or tables[-1])
    value = windows.score_file(path).value
    cut = tables[-1].rstrip().rpartition("\n")[0]
    answers = iter([cut, tables[-1]])
    monkeypatch.setattr(llama_cpp, "run_tool", lambda *_, **__: next(answers, cut))
    assert windows.score_file(path).value == value
    with pytest.raises(ExportError, match=r"reported \d+ of \d+ windows"):
        windows.score_file(path)


def test_another_tokenizer_is_noticed(run, tmp_path):
    export = run[0] / "export"
    wrong = shutil.copytree(export / "huggingface", tmp_path / "wrong")
    words = transformers.AutoTokenizer.from_pretrained(wrong)
    words.add_tokens(["cat sees"])
    words.save_pretrained(wrong)
    with pytest.raises(ExportError, match="tokenizer"):
        compress.score(wrong, export / "evaluation")
    text = evaluation.load(export / "evaluation").text
    text.tokens = [token + 1 for token in text.tokens]
    with pytest.raises(ExportError, match="tokenizer"):
        llama_cpp.Windows(export / "gguf/model.gguf", text)


def test_the_registry_serves_the_gguf_and_keeps_it_against_a_wrong_tokenizer(
        run, workspace, tools, python):
    tools("traefik")
    models, wrong = Models(workspace / "models", "chat"), workspace / "wrong/export"
    models("promote", "chat", models.register(run[0]))
    shutil.copytree(run[0] / "export", wrong)
    words = transformers.AutoTokenizer.from_pretrained(wrong / "huggingface")
    words.add_tokens(["cat sees"])
    words.save_pretrained(wrong / "huggingface")
    card = json.loads((wrong / "card/model-card.json").read_text())
    card["export"]["served"] = card["export"]["models"][1]
    (wrong / "card/model-card.json").write_text(json.dumps(card))
    with mock.patch.dict(os.environ, PATH=path_with(python)):
        refused = models("promote", "chat", models.register(wrong.parent), code=3)
    assert "tokenizer" in refused.stderr
    assert [v["format"] for v in models.shown()["versions"]] == ["gguf", "huggingface"]
    with Served(models, workspace / "work") as served:
        status, version, text = served.complete("the")
        assert (status, version) == (200, 1) and json.loads(text)["tokens_predicted"]
        assert served.status()["baseline"]["tokens"] > 50


def test_the_command_for_the_registry_answers_in_one_line(run, tmp_path):
    done = subprocess.run([sys.executable, "-m", "viaduct.compress", "compare", tmp_path, tmp_path,
                           run[0] / "export/evaluation"], cwd=harness.ROOT / "python",
                          capture_output=True, text=True, check=False)
    assert done.returncode == 1 and "has no model.onnx" in json.loads(done.stdout)["error"]


@pytest.fixture(scope="module")
def source(base, python, tmp_path_factory):
    path = tmp_path_factory.mktemp("converted") / "f16.gguf"
    with mock.patch.object(sys, "executable", python):
        llama_cpp.convert(base, path)
    return path


def test_gguf_is_written_without_an_importance_matrix(base, source, tmp_path, capfd, monkeypatch):
    words = transformers.AutoTokenizer.from_pretrained(base)
    rows = [sample["input_ids"] for sample in tiny_llama.samples(words)]
    assert not importance.measure(source, lambda: rows[:2], words)
    assert not importance.measure(source, (tmp_path / "gone").read_text, words)
    monkeypatch.setattr(importance, "IMATRIX", "llama-absent")
    assert not importance.measure(source, lambda: rows, words)
    said = capfd.readouterr().err
    assert said.count("no importance matrix") == 3 and "needs 128" in said and "gone" in said
    assert [way.method for way in llama_cpp.ways(source, "auto", 4, [], Layers())] == ["Q4_K_M"]
    # A matrix that the quantizer cannot read, as that of another version.
    source.with_name(importance.MATRIX_FILE).touch()
    ways = llama_cpp.ways(source, "auto", 4, [], Layers(), lambda: True)
    with pytest.raises(ExportError, match="llama-quantize"):
        next(ways).write(tmp_path)
    assert [way.method for way in ways] == ["Q4_K_M"]


def test_gguf_leaves_named_layers_in_float(base, source, tmp_path):
    modules = dict(pretrained.load(base).named_modules())
    (way,) = llama_cpp.ways(source, "weight-only", 8, list(modules),
                            Layers(skip=("mlp", "lm_head")))
    way.write(tmp_path)
    kinds = {tensor.name: tensor.tensor_type.name
             for tensor in sys.modules["gguf"].GGUFReader(tmp_path / "model.gguf").tensors}
    assert {name for name, kind in kinds.items() if kind == "F16"} == {
        "token_embd.weight", *(f"blk.0.ffn_{part}.weight" for part in ("up", "down", "gate"))}
    assert kinds["blk.0.attn_q.weight"] == "Q8_0"


def test_a_format_that_cannot_be_written_leaves_the_others(base, tmp_path):
    data = tiny_llama.samples(transformers.AutoTokenizer.from_pretrained(base))
    answer = answer_of(tmp_path, pretrained.load(base).bfloat16(), data, ["huggingface", "gguf"])
    assert "tokenizer" in answer["failure"] and list(published(answer)) == ["float", "huggingface"]
    assert {t.dtype for t in load_file(tmp_path / "huggingface/model.safetensors").values()} == {
        torch.bfloat16}


def test_a_trained_head_beside_adapters_is_merged(base):
    import peft
    torch.manual_seed(1)
    model = peft.get_peft_model(copy.deepcopy(pretrained.load(base)), peft.LoraConfig(
        target_modules=["q_proj"], modules_to_save=["down_proj"], init_lora_weights=False)).eval()
    with torch.no_grad():
        for name, parameter in model.named_parameters():
            parameter.mul_(2 if "modules_to_save" in name else 1)
    tokens = torch.arange(100, 110)[None]
    before = model(tokens).logits
    assert pretrained.merge_adapters(model)
    inner = pretrained.find(model)
    assert inner.state_dict().keys() == pretrained.load(base).state_dict().keys()
    torch.testing.assert_close(inner(tokens).logits, before, rtol=1e-3, atol=1e-3)


def test_compressed_tensors_has_packed_weights_and_the_tokenizer(base, python, tmp_path,
                                                                 monkeypatch):
    monkeypatch.setenv("VIADUCT_LLMCOMPRESSOR_PYTHON", python)
    words = transformers.AutoTokenizer.from_pretrained(base)
    answer = answer_of(tmp_path, pretrained.load(base), tiny_llama.samples(words),
                       ["compressed-tensors"],
                       {"scheme": "weight-only", "bits": 4, "skip": ["q_proj"]}, tokenizer=words)
    assert "failure" not in answer, answer["failure"]
    record, folder = published(answer)["compressed-tensors"], tmp_path / "compressed-tensors"
    assert record["method"] == "W4A16" and record["value"] != record["trained_value"]
    config = json.loads((folder / "config.json").read_text())["quantization_config"]
    assert (config["quant_method"], config["format"]) == ("compressed-tensors", "pack-quantized")
    names = load_file(folder / "model.safetensors").keys()
    assert {"model.layers.0.mlp.up_proj.weight_packed",
            "model.layers.0.self_attn.q_proj.weight"} <= names
    assert (folder / "tokenizer.json").exists()
