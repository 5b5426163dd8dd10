"""PEFT's methods and options: an export has the live model's outputs, or it is refused."""
import contextlib
import copy
import importlib
import subprocess
import sys
from pathlib import Path

import harness
import peft
import pytest
import torch
import transformers
from torchrun.recorded import Rank, comparison, request

from viaduct.compress.needs import ExportError
from viaduct.torchrun.export import bases, models, work

TOKENS = 40
SIZES = {"vocab_size": TOKENS, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2,
         "num_attention_heads": 2, "max_position_embeddings": 32, "pad_token_id": 0,
         "initializer_range": 0.2}
# The class on disk and in the training, the task, two projections, the embedding and a norm.
MODELS = {
    "causal": ("LlamaForCausalLM", "LlamaForCausalLM", "CAUSAL_LM", ["q_proj", "v_proj"],
               "embed_tokens", "input_layernorm"),
    "tied": ("LlamaForCausalLM", "LlamaForCausalLM", "CAUSAL_LM", ["q_proj", "v_proj"],
             "embed_tokens", "input_layernorm"),
    "classifier": ("BertModel", "BertForSequenceClassification", "SEQ_CLS", ["query", "value"],
                   "word_embeddings", "LayerNorm")}
LAYERS, EMBEDDING, NORM = "the projections", "the embedding", "the norm"


def lora(**options):
    return "LoraConfig", {"r": 4, "target_modules": LAYERS, **options}


def method(name, **options):
    return f"{name}Config", {"target_modules": LAYERS, **options}


def prompt(name, **options):
    return f"{name}Config", {"num_virtual_tokens": 3, **options}


METHODS = {
    "lora": lora(), "rslora": lora(use_rslora=True), "dora": lora(use_dora=True),
    "all-linear": lora(target_modules="all-linear"), "bias-all": lora(bias="all"),
    "bias-lora": lora(bias="lora_only"), "lora-bias": lora(lora_bias=True),
    "patterns": lora(rank_pattern={"v_proj": 2, "value": 2}, alpha_pattern={"q_proj": 3}),
    "one-layer": lora(layers_to_transform=[1]), "replication": lora(
        layer_replication=[[0, 2], [1, 2]]),
    **{f"init-{each}": lora(init_lora_weights=each)
       for each in ("gaussian", "pissa", "pissa_niter_2", "olora", "orthogonal")},
    "embedding": lora(target_modules=[EMBEDDING]), "saved-norm": lora(modules_to_save=[NORM]),
    "saved-embedding": lora(modules_to_save=[EMBEDDING]),
    "saved-and-tied": lora(modules_to_save=[EMBEDDING], ensure_weight_tying=True),
    "token-indices": lora(trainable_token_indices=[5, 6]),
    "alora": lora(alora_invocation_tokens=[5]),
    "adalora": method("AdaLora", init_r=4, target_r=2, total_step=10),
    "ia3": method("IA3", feedforward_modules=[]), "loha": method("LoHa"), "lokr": method("LoKr"),
    "oft": method("OFT", oft_block_size=8), "boft": method("BOFT"), "hra": method("HRA"),
    "vera": method("Vera", r=8), "vera-unsaved": method("Vera", r=8, save_projection=False),
    "vblora": method("VBLoRA", vector_length=8, num_vectors=8),
    "vblora-topk": method("VBLoRA", vector_length=8, num_vectors=8, save_only_topk_weights=True),
    "fourierft": method("FourierFT", n_frequency=50), "waveft": method("WaveFT", n_frequency=50),
    "c3a": method("C3A", block_size=8), "miss": method("Miss", r=8), "shira": method("Shira", r=4),
    "randlora": method("RandLora", r=8), "road": method("Road", group_size=8),
    "gralora": method("Gralora", r=4), "delora": method("Delora"), "hira": method("Hira"),
    "osf": method("OSF"), "psoft": method("Psoft", r=4), "paca": method("Paca"),
    "ln-tuning": method("LNTuning", target_modules=[NORM]),
    "tokens": method("TrainableTokens", target_modules=[EMBEDDING], token_indices=[5, 6]),
    "prompt": prompt("PromptTuning"), "prefix": prompt("PrefixTuning"),
    "p-tuning": prompt("PromptEncoder", encoder_hidden_size=8)}


def add_tokens(base):
    base.resize_token_embeddings(TOKENS + 2)


def shift_a_norm(base):
    next(each for name, each in base.named_parameters() if "norm" in name.lower()).data[3] += 1


def train_the_norms(model):
    for name, each in model.named_parameters():
        each.requires_grad_(each.requires_grad or "norm" in name.lower())


def halve_the_scale(model):
    for each in model.modules():
        if isinstance(each, peft.tuners.lora.LoraLayer):
            each.set_scale("default", 0.5)


def add_reference(model):
    model.add_adapter("ref", copy.deepcopy(model.peft_config["default"]))


def use_two_adapters(model):
    model.add_adapter("more", peft.LoraConfig(
        target_modules=model.peft_config["default"].target_modules))
    model.base_model.set_adapter(["default", "more"])


# What the program does: to the arguments of from_pretrained, to the base, and to the whole.
PROGRAMS = {
    "other-activation": (lora(), {"hidden_act": "relu"}, None, None),
    "bf16": (lora(), {"dtype": torch.bfloat16}, None, None),
    "added-and-saved": (lora(modules_to_save=[EMBEDDING, "lm_head"]), {}, add_tokens, None),
    "added-and-frozen": (lora(), {}, add_tokens, None),
    "added-by-index": (lora(trainable_token_indices=[TOKENS, TOKENS + 1]), {}, add_tokens, None),
    "changed-base": (lora(), {}, shift_a_norm, None),
    "trained-norms": (lora(), {}, None, train_the_norms),
    "other-scale": (lora(), {}, None, halve_the_scale),
    "reference": (lora(), {}, None, add_reference),
    "two-adapters": (lora(), {}, None, use_two_adapters),
    **{name: (config, {}, None, None) for name, config in METHODS.items()}}
# All others must export.
REFUSED = {
    # The save and the base's files do not hold the model.
    "changed-base", "trained-norms", "other-scale", "two-adapters", "init-pissa_niter_2",
    "classifier/tokens",
    # No plain model computes the same.
    "prompt", "prefix", "p-tuning", "alora", "causal/lora-bias", "tied/lora-bias",
    # One weight has two uses, and only one of them has the adapter.
    "replication", "tied/embedding"}
NOT_ALONE = {"changed-base", "trained-norms", "other-scale", "two-adapters", "init-pissa_niter_2",
             "classifier/tokens", "other-activation"}
CASES = [(model, name) for model in MODELS for name in PROGRAMS
         if (model, name) != ("classifier", "two-adapters")]      # PEFT allows only one head


def config_of(kind, options, model):
    _, _, task, layers, embedding, norm = MODELS[model]
    words = {EMBEDDING: embedding, NORM: norm}
    return getattr(peft, kind)(task_type=task, **{
        key: layers if value == LAYERS else [words.get(each, each) if isinstance(each, str) else
                                             each for each in value]
        if isinstance(value, list) else value for key, value in options.items()})


def check_the_adapter_alone(folder, rank, case):
    """The default export refuses it exactly if its base's files give another model."""
    adapter, found = folder / "saved/adapter_model.safetensors", comparison([rank], "adapter")
    is_wrong = not NOT_ALONE.isdisjoint({case, case.partition("/")[2]})
    with pytest.raises(ExportError) if is_wrong else contextlib.nullcontext():
        found.of_files(adapter)
        bases.compare(adapter, found)
        bases.add_settings(adapter, found, folder / "float")


@pytest.mark.parametrize(("model", "name"), CASES)
def test_equal_or_refused(tmp_path, monkeypatch, model, name):
    monkeypatch.setattr(work, "BATCHES", 2)
    torch.manual_seed(0)
    (kind, options), arguments, change_base, change_whole = PROGRAMS[name]
    stored, used = (getattr(transformers, each) for each in MODELS[model][:2])
    stored(stored.config_class(**SIZES, tie_word_embeddings=model == "tied")).save_pretrained(
        tmp_path / "base")
    base = used.from_pretrained(tmp_path / "base", **arguments,
                                **({"num_labels": 3} if model == "classifier" else {}))
    if change_base:
        change_base(base)
    live = peft.get_peft_model(base, config_of(kind, options, model))
    if change_whole:
        change_whole(live)
    tokens = torch.randint(1, base.config.vocab_size, (8, 12))
    tokens[:, 2], tokens[:, 4] = 5, base.config.vocab_size - 1
    batch = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens)}
    labels = tokens[:, 0] % 3 if model == "classifier" else tokens
    rank = Rank().train(live, lambda: live(**batch, labels=labels).loss, steps=3).saves()
    live.save_pretrained(tmp_path / "saved")
    expected = live.float().eval()(**batch).logits
    check_the_adapter_alone(tmp_path, rank, f"{model}/{name}")
    try:
        answer = work.export(request(tmp_path / "export", "huggingface"), {"tokenizer": None},
                             "adapter", tmp_path / "saved/adapter_model.safetensors",
                             {"models": []}, comparison([rank], "adapter"))
        if "failure" in answer or not answer["models"][-1]["published"]:
            raise ExportError(answer.get("failure", "the gate"))
    except ExportError as why:
        assert name in REFUSED or f"{model}/{name}" in REFUSED, why
        return
    exported = used.from_pretrained(tmp_path / "export/huggingface", dtype=torch.float32)
    bound = 0.05 if name == "bf16" else 1e-3
    torch.testing.assert_close(exported(**batch).logits, expected, rtol=0,
                               atol=bound * expected.abs().max().item())


@pytest.mark.parametrize("change", ["settings", "values", "norm", "head"])
def test_an_adapter_alone_is_compared_with_a_pickled_base(tmp_path, change):
    kind = transformers.LlamaForCausalLM
    stored = kind(kind.config_class(**SIZES, pretraining_tp=2))
    stored.config.save_pretrained(tmp_path / "base")
    torch.save(stored.state_dict(), tmp_path / "base/pytorch_model.bin")
    base = kind.from_pretrained(tmp_path / "base", pretraining_tp=1, max_position_embeddings=64)
    if change == "values":
        base.lm_head.weight.data += 1
    elif change == "norm":
        base.model.norm = torch.nn.LayerNorm(32)
    elif change == "head":
        base.lm_head = torch.nn.Linear(32, TOKENS)
    live, tokens = peft.get_peft_model(base, config_of(*lora(), "causal")), torch.arange(8)[None]
    rank = Rank().train(live, lambda: live(input_ids=tokens, labels=tokens).loss).saves()
    live.save_pretrained(tmp_path / "saved")
    adapter, found = tmp_path / "saved/adapter_model.safetensors", comparison([rank], "adapter")
    found.of_files(adapter)
    if change == "settings":
        bases.compare(adapter, found)
        assert not found.uncompared
    else:
        with pytest.raises(ExportError, match="norm" if change == "norm" else "lm_head"):
            bases.compare(adapter, found)


def test_an_adapter_and_its_merged_model_of_one_step_both_pass(tmp_path):
    kind = transformers.LlamaForCausalLM
    kind(kind.config_class(**SIZES)).save_pretrained(tmp_path / "base")
    live = peft.get_peft_model(kind.from_pretrained(tmp_path / "base", hidden_act="relu"),
                               config_of(*lora(modules_to_save=[NORM]), "causal"))
    tokens = torch.arange(8)[None]
    rank = Rank().train(live, lambda: live(input_ids=tokens, labels=tokens).loss).saves()
    live.save_pretrained(tmp_path / "adapter")
    adapter = tmp_path / "adapter/adapter_model.safetensors"
    again = peft.PeftModel.from_pretrained(kind.from_pretrained(tmp_path / "base"), adapter.parent)
    again.merge_and_unload().save_pretrained(tmp_path / "reloaded")
    live.merge_and_unload().save_pretrained(tmp_path / "merged")
    for _ in range(2):      # with and without a look at the merged model
        models.load("adapter", adapter, None, found := comparison([rank], "adapter"))
        assert found.uncompared == ""
        found.of_files(adapter)
        assert "the base model" in found.uncompared
        found = comparison([rank], "pretrained")
        found.of_files(tmp_path / "merged/model.safetensors")
        models.load("pretrained", tmp_path / "merged/model.safetensors", None, found)
        assert found.uncompared == ""
        with pytest.raises(ExportError, match="config.hidden_act is 'silu' in the export"):
            found.of_files(tmp_path / "reloaded/model.safetensors")
        rank.saves()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("way", ["in each step", "resumed", "around saves", "other base", "kept"])
def test_a_merge_passes_if_it_is_undone(tmp_path, monkeypatch, dtype, way):
    """Programs merge to generate text. ReLoRA keeps each merge, and its adapter lacks them."""
    torch.manual_seed(0)
    kind, tokens, rank = transformers.LlamaForCausalLM, torch.arange(8)[None], Rank()
    tuner = peft.tuners.tuners_utils.BaseTuner
    for name in "merge_adapter", "unmerge_adapter":     # so that the patches end with the test
        monkeypatch.setattr(tuner, name, getattr(tuner, name))
    rank.recorder.watch_merges()
    kind(kind.config_class(**SIZES)).save_pretrained(tmp_path / "base")
    live = peft.get_peft_model(
        kind.from_pretrained(tmp_path / "base", dtype=dtype),
        config_of(*lora(init_lora_weights=way != "resumed"), "causal"))
    layer = live.base_model.model.model.layers[0].self_attn.v_proj
    layer.base_layer.weight.data[3, 4] += 0.1 * (way == "other base")
    first = layer.base_layer.weight.clone()
    for _ in range(6):
        live.merge_adapter()
        if way == "around saves":
            rank.saves()
        if way == "kept":
            for each in live.modules():
                vars(each).get("merged_adapters", []).clear()
        else:
            live.unmerge_adapter()
        rank.train(live, lambda: live(input_ids=tokens, labels=tokens).loss, steps=1).saves()
    assert not torch.equal(layer.base_layer.weight, first)
    live.save_pretrained(tmp_path / "saved")
    adapter, found = tmp_path / "saved/adapter_model.safetensors", comparison([rank], "adapter")
    if way in ("other base", "kept"):
        with pytest.raises(ExportError, match=r"lacks \S*base_layer.weight"):
            models.load("adapter", adapter, None, found)
    else:
        found.of_files(adapter)
        models.load("adapter", adapter, None, found)
        assert "merging and unmerging" in found.uncompared


def test_a_base_in_4_bits_passes_and_is_said_to_be_uncompared(tmp_path, monkeypatch):
    subprocess.run(["bash", "tests/oracle/venv.sh", "shrink"], cwd=harness.ROOT, check=True)
    monkeypatch.syspath_prepend(Path(sys.prefix, "torchao"))
    quantization = importlib.import_module("torchao.quantization")
    kind = transformers.LlamaForCausalLM
    kind(kind.config_class(**SIZES)).save_pretrained(tmp_path / "base")
    live = peft.get_peft_model(kind.from_pretrained(tmp_path / "base"),
                               config_of(*lora(), "causal"))
    quantization.quantize_(live, quantization.IntxWeightOnlyConfig(weight_dtype=torch.int4),
                           lambda layer, name: name.endswith("base_layer"))
    tokens = torch.arange(8)[None]
    rank = Rank().train(live, lambda: live(input_ids=tokens, labels=tokens).loss).saves()
    live.save_pretrained(tmp_path / "saved")
    found = comparison([rank], "adapter")
    models.load("adapter", tmp_path / "saved/adapter_model.safetensors", None, found)
    assert "held quantized" in found.uncompared
