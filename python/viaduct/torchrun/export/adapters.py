"""Builds the model around a saved adapter of PEFT, with the settings that the training had."""
from __future__ import annotations

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch

from ...common.record import matching, settings
from ...common.record.format import Pretrained
from ...compress.needs import ExportError
from ...compress.tensor_file import load_file
from .trained import BUILD, Comparison, NotTrained

NO_BASE = f"the adapter does not name its base model. {BUILD}"
TASKS = {"CAUSAL_LM": "AutoModelForCausalLM", "SEQ_2_SEQ_LM": "AutoModelForSeq2SeqLM",
         "SEQ_CLS": "AutoModelForSequenceClassification", "FEATURE_EXTRACTION": "AutoModel",
         "TOKEN_CLS": "AutoModelForTokenClassification",
         "QUESTION_ANS": "AutoModelForQuestionAnswering"}
HEAD = re.compile(r"\.(classifier|classifier\.out_proj|score)\.weight$")
EMBEDDING = re.compile(r"\.(embed_tokens|wte|word_embeddings|embed_in|shared)\.weight$")
PREFIX = "base_model.model."


def base_name(folder: Path) -> str | None:
    path = folder / "adapter_config.json"
    return json.loads(path.read_bytes()).get("base_model_name_or_path") if path.exists() else None


def part_of(config: Any, trained: Pretrained) -> Any:
    """Finds the part of a config that trained, such as the language model without the vision."""
    parts = [config, *(getattr(config, name, None) for name in getattr(config, "sub_configs", ()))]
    return next((each for each in parts if each is not None
                 and each.model_type == trained.config.get("model_type")), config)


def _as_trained(config: Any, trained: Pretrained) -> Any:
    own = part_of(config, trained)
    if settings.harmless(own.to_dict()) == trained.config:
        return own
    return type(own).from_dict(settings.applied(own.to_dict(), trained.config))


def _as_saved(config: Any, saved: Mapping[str, torch.Tensor]) -> Any:
    """Sets the numbers of classes and of tokens, which the save shows even without a record."""
    for key, tensor in saved.items():
        if HEAD.search(key):
            config.num_labels = len(tensor)
        elif EMBEDDING.search(matching.unwrapped(key)):
            config.get_text_config().vocab_size = len(tensor)
    return config


def _base(folder: Path, saved: Mapping[str, torch.Tensor],
          trained: Pretrained | None, stored: Path | None) -> tuple[Any, set[str]]:
    """Loads the base model, and names the weights that its files lack or have in another shape."""
    import transformers
    name = stored or base_name(folder)
    if not name:
        raise ExportError(NO_BASE)
    said = json.loads((folder / "adapter_config.json").read_bytes())
    task = said.get("task_type")
    if trained and said.get("layer_replication"):       # PEFT will add those layers again
        trained = trained._replace(config={key: value for key, value in trained.config.items()
                                           if key not in ("num_hidden_layers", "layer_types")})
    try:
        config = transformers.AutoConfig.from_pretrained(name, trust_remote_code=False)
        kind: Any = getattr(transformers, trained.kind, None) if trained else None
        if transformers.PreTrainedModel not in getattr(kind, "__mro__", ())[1:]:
            kind = getattr(transformers, TASKS.get(task) or (config.architectures or [""])[0])
        config = _as_trained(config, trained) if trained else _as_saved(config, saved)
        model, told = kind.from_pretrained(name, config=config, weights_only=True,
                                           use_safetensors=None if stored else True,
                                           trust_remote_code=False, output_loading_info=True,
                                           ignore_mismatched_sizes=True)
    except (OSError, ValueError, AttributeError) as why:
        raise ExportError(f"the adapter needs its base model '{name}' on this machine, as "
                          f"safetensors and without code of its own: {why}") from None
    return model, {*told["missing_keys"], *(each if isinstance(each, str) else each[0]
                                            for each in told["mismatched_keys"])}


def _from_save(model: Any, saved: Mapping[str, torch.Tensor], adapter: str) -> set[str]:
    """Names the model's tensors that the save has filled. PEFT saves them under other names."""
    own = model.state_dict(keep_vars=True)
    keys = set(map(matching.unwrapped, saved))

    def is_filled(name: str) -> bool:
        if not matching.is_of_adapter(name, [adapter]):
            return matching.unwrapped(name) in keys and ".original_module." not in name
        return name in saved or "prompt_encoder" in name or (
            name.replace(f".modules_to_save.{adapter}", "").replace(f".{adapter}", "") in saved)

    filled = {id(own[name]) for name in own if is_filled(name)}
    return {name for name, tensor in own.items() if id(tensor) in filled}


def load(base: Any, weights: Path, comparison: Comparison,
         stored: Path | None = None) -> torch.nn.Module:
    """Loads an adapter. base: that of export.script, if any. stored: its folder, if known."""
    import peft
    saved, (adapter, trained), is_built = load_file(str(weights)), comparison.base, base is None
    base, unset = _base(weights.parent, saved, trained, stored) if is_built else (base, set())
    try:
        model = peft.PeftModel.from_pretrained(base, str(weights.parent), adapter,
                                               torch_device="cpu")
    except RuntimeError as why:
        raise ExportError(f"the adapter does not fit its base model: {why}. {BUILD}") from None
    # PEFT only warns of a mismatch.
    needed = peft.get_peft_model_state_dict(model, adapter_name=adapter,
                                            save_embedding_layers=False).keys()
    own = {each for name in model.state_dict()
           for each in (name, f"{name}.".replace(f".{adapter}.", ".")[:-1])}
    if odd := (needed - saved.keys()) | (saved.keys() - needed - own):
        raise ExportError(f"the adapter does not fit its base model: only one has {min(odd)}. "
                          + BUILD)
    filled = _from_save(model, saved, adapter)
    plain = {matching.unwrapped(name).removeprefix(PREFIX).removeprefix("base_model.")
             for name in (*filled, *saved)}
    if lacking := unset - plain:
        raise NotTrained(f"neither the adapter nor '{base_name(weights.parent)}' has the weight "
                         f"{min(lacking)} as it trained. Let the program save the merged model")
    comparison.of_module(model, filled, is_built)
    return model
