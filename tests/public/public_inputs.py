"""Writes the tiny models, the texts and the pictures that the public programs train on."""
from __future__ import annotations

import json
import random
from pathlib import Path

import numpy as np
from PIL import Image
from safetensors.numpy import save_file
from tokenizers import Tokenizer, models, pre_tokenizers

WORDS = ["<unk>", "<pad>", "</s>", *(f"w{number}" for number in range(29))]
WIDTH = 16


def write_json(path: Path, value: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(value))


def write_model(folder: Path) -> None:
    """Without transformers, whose import costs as much as a rank."""
    write_json(folder / "config.json", {
        "model_type": "llama", "architectures": ["LlamaForCausalLM"], "vocab_size": len(WORDS),
        "hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": 1,
        "num_attention_heads": 2, "max_position_embeddings": 64, "pad_token_id": 1})
    write_json(folder / "tokenizer_config.json", {
        "tokenizer_class": "PreTrainedTokenizerFast", "unk_token": "<unk>", "pad_token": "<pad>",
        "eos_token": "</s>"})
    tokenizer = Tokenizer(models.WordLevel({w: i for i, w in enumerate(WORDS)}, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer.json"))

    layer = "model.layers.0"
    rows = {"model.embed_tokens": len(WORDS), "lm_head": len(WORDS)}
    rows.update({f"{layer}.self_attn.{name}_proj": WIDTH for name in "qkvo"})
    rows.update({f"{layer}.mlp.{name}_proj": WIDTH for name in ("gate", "up", "down")})
    generator = np.random.default_rng(0)
    weights = {name: generator.normal(0, 0.2, (count, WIDTH)) for name, count in rows.items()}
    for name in ("model.norm", f"{layer}.input_layernorm", f"{layer}.post_attention_layernorm"):
        weights[name] = np.ones(WIDTH)
    save_file({f"{name}.weight": value.astype(np.float32) for name, value in weights.items()},
              folder / "model.safetensors", {"format": "pt"})


def write_detection(folder: Path) -> None:
    """Writes a detector of three layers for ultralytics, and noise with one white box in it."""
    write_json(folder / "detector.yaml", {
        "nc": 1, "backbone": [[-1, 1, "Conv", [8, 3, 2]]] * 3, "head": [[[2], 1, "Detect", [1]]]})
    boxes, generator = folder / "boxes", np.random.default_rng(0)
    write_json(boxes / "data.yaml", {"train": "images", "val": "images", "names": ["box"]})
    for made in boxes / "images", boxes / "labels", folder / "Ultralytics":
        made.mkdir()
    for number in range(24):
        pixels = generator.integers(0, 128, (64, 64, 3), np.uint8)
        x, y = generator.integers(16, 48, 2)
        pixels[y - 16:y + 16, x - 16:x + 16] = 255
        Image.fromarray(pixels).save(boxes / f"images/{number}.png")
        (boxes / f"labels/{number}.txt").write_text(f"0 {x / 64} {y / 64} 0.5 0.5\n")
    # It downloads a missing font even with YOLO_OFFLINE. Without plots, it never reads it.
    (folder / "Ultralytics/Arial.ttf").touch()


def write_inputs(folder: Path) -> None:
    generator = random.Random(0)

    def rows(*columns: str) -> list[dict[str, str]]:
        return [{name: " " + " ".join(generator.choices(WORDS[3:], k=generator.randint(4, 12)))
                 for name in columns} for _ in range(96)]

    write_model(folder / "llama")
    write_detection(folder)
    np.random.default_rng(0).integers(3, len(WORDS), 1024, np.uint16).tofile(folder / "tokens.npy")
    write_json(folder / "texts/train.json", rows("text"))
    write_json(folder / "pairs/train.json", rows("prompt", "chosen", "rejected"))
    write_json(folder / "dataset_info.json", {"pairs": {
        "file_name": "pairs/train.json",
        "columns": {"prompt": "prompt", "query": None, "response": "chosen"}}})
