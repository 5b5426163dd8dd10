"""Models of transformers: merging their adapters, and the folder that other formats start from."""
from __future__ import annotations

import hashlib
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import torch

from .batches import Model, Outputs, forward_names
from .needs import ExportError


def find(model: torch.nn.Module) -> Any:
    """The outermost model of transformers in a module, or None."""
    base = getattr(sys.modules.get("transformers.modeling_utils"), "PreTrainedModel", None)
    return next((each for each in model.modules() if base and isinstance(each, base)), None)


def base_model(model: torch.nn.Module) -> str | None:
    """The name that transformers or timm loaded it by."""
    timm = getattr(model, "pretrained_cfg", None)
    return (getattr(find(model), "name_or_path", None)
            or (timm.get("hf_hub_id") if isinstance(timm, dict) else None) or None)


def merge_adapters(model: torch.nn.Module) -> bool:
    """In place. Returns whether the model had adapters."""
    if "peft" not in sys.modules:
        return False
    from peft.tuners.tuners_utils import BaseTunerLayer
    from peft.utils import ModulesToSaveWrapper
    found = False
    for name, child in list(model.named_children()):
        if isinstance(layer := getattr(child, "token_adapter", child), BaseTunerLayer):
            try:
                layer.merge(safe_merge=True)
            except (RuntimeError, ValueError) as why:
                raise ExportError(f"PEFT cannot merge the adapter: {why} Export without: "
                                  "export.to=[safetensors]") from None
            setattr(model, name, layer.get_base_layer())
        elif isinstance(child, ModulesToSaveWrapper):
            setattr(model, name, child.modules_to_save[child.active_adapters[0]])
        elif not merge_adapters(child):
            continue
        found = True
    if found and getattr(model, "_hf_peft_config_loaded", False):
        cast(Any, model)._hf_peft_config_loaded = False     # else save_pretrained writes an adapter
    return found


def save(model: Any, tokenizer: Any, dtype: torch.dtype, folder: Path) -> None:
    """dtype: of the weights in training. The export computes in float32."""
    cast: dict[int, torch.Tensor] = {}      # tied weights stay tied
    state = {name: cast.setdefault(id(t), t.detach().to(dtype) if t.is_floating_point() else t)
             for name, t in model.state_dict(keep_vars=True).items()}
    tied = getattr(model.config, "tie_word_embeddings", False)
    head = model.get_output_embeddings() if tied else None
    if head is not None and not torch.equal(head.weight, model.get_input_embeddings().weight):
        model.config.tie_word_embeddings = False        # an adapter has replaced one of them
    model.save_pretrained(folder, state_dict=state)
    config = json.loads((folder / "config.json").read_bytes())
    config.update({key: str(dtype).rpartition(".")[2] for key in ("dtype", "torch_dtype")
                   if key in config})
    (folder / "config.json").write_text(json.dumps(config, indent=2) + "\n")
    if tokenizer is not None:
        tokenizer.save_pretrained(folder)


def load(folder: Path, dtype: Any = torch.float32) -> Any:
    """Only a class of transformers itself and safetensors: a stored folder runs no code."""
    import transformers
    names = json.loads((folder / "config.json").read_bytes()).get("architectures") or [""]
    kind: Any = getattr(transformers, names[0], None)
    if transformers.PreTrainedModel not in getattr(kind, "__mro__", ()):
        raise ExportError(f"{folder}: transformers has no class '{names[0]}', so a server cannot "
                          "load the model without its code. Export it as onnx or safetensors")
    transformers.utils.logging.disable_progress_bar()
    key = "dtype" if hasattr(transformers.PretrainedConfig(), "dtype") else "torch_dtype"
    model, told = kind.from_pretrained(folder, use_safetensors=True, local_files_only=True,
                                       output_loading_info=True, **{key: dtype})
    if told["missing_keys"]:
        raise ExportError(f"{folder} lacks weights, such as {sorted(told['missing_keys'])[0]}")
    return model.eval()


def as_function(model: Any, names: Sequence[str]) -> Model:
    """names: of the inputs, as the script's model had them. That may have been a wrapper."""
    known = forward_names(model)
    inputs = dict.fromkeys(names) if set(names) <= set(known) else tuple(names)
    return Outputs(model, inputs, {"use_cache": False} if "use_cache" in known else None)


def vocabulary_sha256(tokenizer: Any) -> str | None:
    """None for the processor of an image model."""
    if not hasattr(tokenizer, "get_vocab"):
        return None
    return hashlib.sha256(json.dumps(sorted(tokenizer.get_vocab().items())).encode()).hexdigest()
