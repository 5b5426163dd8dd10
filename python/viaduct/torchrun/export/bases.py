"""For an export that publishes an adapter, which its users load onto the base as its files have it.
"""
from __future__ import annotations

import contextlib
import importlib.util
import json
import os
import pickle
from pathlib import Path
from typing import Any

from ...common import room
from ...common.record import settings
from ...common.record.matching import Lacking, OtherTensors
from ...compress.needs import ExportError
from .files import EXTRAS
from .trained import Comparison, NotTrained

FOLDER = "base"
NUMBER_BYTES = 4
# The adapter has the rows of added tokens, and fails to load onto a base without them.
OF_ADAPTER = "vocab_size"
OF_REPLICATION = "num_hidden_layers", "layer_types"


def _on_disk(said: dict[str, Any]) -> Path | None:
    """Finds the folder of the base's files. The export downloads nothing for a comparison."""
    name = said.get("base_model_name_or_path")
    if not isinstance(name, str) or not all(
            map(importlib.util.find_spec, ("torch", "transformers", "peft"))):
        return None
    if os.path.isdir(name):
        return Path(name)
    from huggingface_hub import try_to_load_from_cache
    with contextlib.suppress(ValueError):       # it is no name of a repository
        if isinstance(path := try_to_load_from_cache(name, "config.json"), str):
            return Path(path).parent
    return None


def _stored(weights: Path, comparison: Comparison) -> tuple[dict[str, Any], Path, Any] | None:
    """Returns the adapter's settings, and the base's folder and config. None: no comparison."""
    said = json.loads(weights.with_name("adapter_config.json").read_bytes())
    if (trained := comparison.base.pretrained) and (folder := _on_disk(said)):
        import transformers

        from .adapters import part_of
        with contextlib.suppress(OSError, ValueError):      # it has code of its own
            return said, folder, part_of(transformers.AutoConfig.from_pretrained(
                folder, trust_remote_code=False), trained)
    return None


def compare(weights: Path, comparison: Comparison, is_loaded: bool = False) -> None:
    """Refuses an adapter that computes something else on its base than it did in the training.

    is_loaded: the export has compared the base's weights already.
    """
    if not (stored := _stored(weights, comparison)) or not (trained := comparison.base.pretrained):
        return
    from . import adapters
    said, folder, config = stored
    own = settings.harmless(config.to_dict())
    exempt = {OF_ADAPTER, *OF_REPLICATION * bool(said.get("layer_replication"))}
    if (own.get("rope_parameters") or {}).get("rope_type") == "default":
        exempt.add("max_position_embeddings")       # only a scaled RoPE computes with it
    for difference in sorted(settings.differences(trained.config, own, "config")):
        if difference.partition(" ")[0].rpartition(".")[2] not in exempt:
            raise ExportError(
                "the adapter has trained on other settings than the files of its base model have: "
                f"{difference}. To export it with those settings, run `viaduct export RUN "
                "export.to=[huggingface]`")
    if not is_loaded and NUMBER_BYTES * comparison.numbers <= room.spare_bytes(None, 1):
        try:
            adapters.load(None, weights, comparison, folder)
        except NotTrained as why:
            # A quantized layer has tensors of its own, which the base's files need not have.
            if not isinstance(why.cause, OtherTensors) or (
                    isinstance(why.cause, Lacking) and not comparison.is_quantized):
                raise
        except (ExportError, ImportError, ValueError, RuntimeError, pickle.UnpicklingError):
            return      # the program has built its model in a way that only it knows


def add_settings(weights: Path, comparison: Comparison, into: Path) -> None:
    """Writes settings beside the adapter, as PEFT saves no stop token and no names of classes."""
    if not (stored := _stored(weights, comparison)) or not (trained := comparison.base.pretrained):
        return
    (folder := into / EXTRAS / FOLDER).mkdir(parents=True, exist_ok=True)
    config = settings.applied(json.loads(stored[2].to_json_string(use_diff=False)), trained.config)
    (folder / "config.json").write_text(json.dumps(config, indent=2))
    if generation := {key: each for key, each in trained.generation.items() if each is not None}:
        (folder / "generation_config.json").write_text(json.dumps(generation, indent=2))
