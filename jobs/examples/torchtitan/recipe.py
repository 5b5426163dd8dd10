"""torchtitan's debug model with Muon, on streamed text. Only `across_sites` knows of Viaduct."""
from __future__ import annotations

import json
import pydoc_data.topics
from pathlib import Path
from typing import Any

import on_cpu
import tokenizers
import torch
from torch.distributed.tensor import Shard
from torchtitan.components import data, optim
from torchtitan.components.data.text_datasets import TextProcessor
from torchtitan.distributed.flex_shard import BucketConfig, ComputeLayout, Owned
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

import viaduct

CONTEXT_TOKENS, FILES = 64, 6


def prepare(folder: str = "assets") -> None:
    """Writes the text of Python's help() as JSON lines, and trains a tokenizer on it."""
    texts = [text for topic in pydoc_data.topics.topics.values() for text in topic.split("\n\n")]
    Path(folder).mkdir(exist_ok=True)
    for i in range(FILES):
        lines = (json.dumps({"text": text}) + "\n" for text in texts[i::FILES])
        Path(folder, f"text-{i}.jsonl").write_text("".join(lines))
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(texts, 2048, special_tokens=["<s>", "</s>"], show_progress=False)
    tokenizer.save(f"{folder}/tokenizer.json")
    Path(folder, "tokenizer_config.json").write_text('{"bos_token": "<s>", "eos_token": "</s>"}')


def muon(layers: int) -> Any:
    """For the layers' matrices. Each is orthogonalized whole, by one rank."""
    ways = {"attention.qkv_linear.wqkv": Owned(), "attention.wo": Owned(),
            "feed_forward.w13": Shard(0), "feed_forward.w2": Owned()}
    layouts = {f"layers.{i}.{name}.weight": ComputeLayout({"dp_shard": way},
                                                          compute_dtype=torch.bfloat16)
               for i in range(layers) for name, way in ways.items()}
    return optim.DistMuon.Config(
        pattern=r"\.(wqkv|wo|w13|w2)\.weight$", lr=3e-3, adjust_lr_fn="match_rms_adamw",
        compute_sharding_by_fqn=layouts,
        bucket_configs=[BucketConfig(name="all", patterns=tuple(layouts))])


def plain(assets: str = "assets", parallelism: Any = None) -> Any:
    config = llama3_debugmodel(CONTEXT_TOKENS, parallelism=parallelism)
    config.hf_assets_path = assets
    config.training.steps = 30
    config.training.num_tokens_per_microbatch_per_dp_rank = 2 * CONTEXT_TOKENS
    source = data.HuggingFaceStreamingSource.Config(
        path="json", split="train", load_dataset_kwargs={"data_files": f"{assets}/text-*.jsonl"})
    config.dataloader.dataset = data.ConcatThenSplitPackingConfig(
        dataset=data.SingleDatasetConfig(source=source, processor=TextProcessor.Config(),
                                         post_filters=(lambda row: row is not None,)))
    config.optim.optimizer.optimizers = [muon(len(config.model.layers)),
                                         optim.AdamW.Config(pattern=".*", lr=3e-3)]
    if not torch.accelerator.is_available():
        on_cpu.convert(config)
    return config


def across_sites() -> Any:
    return viaduct.torchtitan(plain())


if __name__ == "__main__":
    prepare()
