"""RUN/export/evaluation: questions and expected answers, stored so that a later model meets them.

export/judge.c writes the kind `idx`, for built-in models.
"""
from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

import torch

from .needs import ExportError
from .pretrained import vocabulary_sha256
from .questions import Questions
from .scores import Metric, Question
from .tensor_file import load_file, save_file

STORED_BYTES = 256 << 20
DESCRIPTION_BYTES = 1 << 20
METRICS = ("accuracy", "perplexity", "loss", "custom")
WINDOW = 512        # tokens; the usual context of llama-perplexity
IDX_BATCH = 256
GOLDEN_RATIO = (5 ** 0.5 - 1) / 2       # its multiples fill [0, 1) evenly, and have no period


@dataclass
class Text:
    """For llama.cpp, which takes no token ids. tokens: by the script's tokenizer."""

    path: Path
    tokens: list[int]
    window: int
    bos: int | None


@dataclass
class Evaluation:
    questions: list[Question]
    names: list[str]
    metric: Metric
    vocabulary_sha256: str | None = None
    text: Text | None = None


def _rows(places: torch.Tensor, question: Question, share: float) -> tuple[torch.Tensor, Question]:
    """The samples whose place in [0, 1) is below the share."""
    keep = places < share
    *inputs, target = (t[keep] if t is not None and t.shape[:1] == keep.shape else t
                       for t in (*question.inputs, question.target))
    return places[keep], Question(tuple(cast("list[torch.Tensor]", inputs)), target)


def _spread(questions: Iterable[Question]) -> list[Question]:
    """All, or samples from all over the data: it may be sorted by class, or cycle through them."""
    kept: list[tuple[torch.Tensor, Question]] = []
    seen, share, size_bytes = 0, 1.0, 0

    def bytes_of(question: Question) -> int:
        return sum(t.numel() * t.element_size() for t in (*question.inputs, question.target)
                   if t is not None)

    for question in questions:
        count = len(question.inputs[0])
        places = torch.arange(seen, seen + count, dtype=torch.float64) * GOLDEN_RATIO % 1
        seen += count
        if (places < share).any():
            kept.append(_rows(places, question, share))
            size_bytes += bytes_of(kept[-1][1])
        while size_bytes > STORED_BYTES and share * seen > 1:
            share *= 0.8
            kept = [_rows(*each, share) for each in kept if (each[0] < share).any()]
            size_bytes = sum(bytes_of(question) for _, question in kept)
    return [question for _, question in kept]


def plain_text(rows: Iterable[list[int]], tokenizer: Any) -> str:
    """Samples of token ids as one text, without padding and other special tokens."""
    return "\n\n".join(tokenizer.decode(row, skip_special_tokens=True) for row in rows).strip()


def store(questions: Questions, names: Sequence[str], tokenizer: Any,
          folder: Path) -> dict[str, Any]:
    """Returns the description."""
    kept, tensors = _spread(questions), {}
    for i, (inputs, target, _) in enumerate(kept):
        tensors.update({f"{i}.input.{name}": t for name, t in zip(names, inputs)})
        tensors.update({} if target is None else {f"{i}.target": target})
    folder.mkdir(exist_ok=True)
    save_file(tensors, folder / "samples.safetensors")
    told = {"version": 1, "kind": "tensors", "metric": questions.metric.name,
            "shifted": questions.metric.shifted, "inputs": list(names), "batches": len(kept),
            "samples": sum(len(question.inputs[0]) for question in kept),
            "sha256": hashlib.sha256((folder / "samples.safetensors").read_bytes()).hexdigest(),
            "vocabulary_sha256": vocabulary_sha256(tokenizer)}
    if told["vocabulary_sha256"] and questions.tokens_at is not None:
        rows = [row.tolist() for question in kept for row in question.inputs[questions.tokens_at]]
        text = plain_text(rows, tokenizer)
        (folder / "text.txt").write_bytes(text.encode())
        tokens = tokenizer(text, add_special_tokens=False, verbose=False)["input_ids"]
        save_file({"tokens": torch.tensor(tokens, dtype=torch.int64)}, folder / "text.safetensors")
        # The model has not been asked about longer texts than these samples.
        told.update(window=min(WINDOW, max(map(len, rows))), bos=tokenizer.bos_token_id)
    (folder / "evaluation.json").write_text(json.dumps(told, indent=1) + "\n")
    return told


def _read_idx(path: Path) -> torch.Tensor:
    data = bytearray(path.read_bytes())
    start = 4 + 4 * data[3]
    shape = [int.from_bytes(data[at:at + 4], "big") for at in range(4, start, 4)]
    if data[:3] != b"\0\0\x08" or math.prod(shape) != len(data) - start:
        raise ValueError(f"{path.name} is no IDX file")
    return torch.frombuffer(data, dtype=torch.uint8, offset=start).reshape(shape)


def _load(folder: Path) -> Evaluation:
    with (folder / "evaluation.json").open("rb") as file:
        told = json.loads(file.read(DESCRIPTION_BYTES))
    if told["version"] != 1 or told["metric"] not in METRICS:
        raise ValueError("it has an unknown version or metric")
    files = ("images.idx", "labels.idx") if told["kind"] == "idx" else ("samples.safetensors",)
    if hashlib.sha256(b"".join((folder / name).read_bytes() for name in files)).hexdigest() != \
            told["sha256"]:
        raise ValueError("its samples do not have their sha256")
    if told["kind"] == "idx":
        images, labels = (_read_idx(folder / name).split(IDX_BATCH) for name in files)
        return Evaluation([Question((x / 255,), y.long()) for x, y in zip(images, labels)],
                          ["input"], Metric("accuracy"))
    tensors, names = load_file(str(folder / files[0])), list(told["inputs"])
    if not names or not 0 < told["batches"] <= len(tensors):
        raise ValueError("it has no samples")
    questions = [Question(tuple(tensors[f"{i}.input.{name}"] for name in names),
                          tensors.get(f"{i}.target")) for i in range(told["batches"])]
    text = None
    if "window" in told:
        tokens = load_file(str(folder / "text.safetensors"))["tokens"].tolist()
        text = Text(folder / "text.txt", tokens, int(told["window"]), told["bos"])
    return Evaluation(questions, names, Metric(told["metric"], told["shifted"]),
                      told["vocabulary_sha256"], text)


def load(folder: Path) -> Evaluation:
    try:
        return _load(folder)
    except (OSError, ValueError, KeyError, TypeError, IndexError, RuntimeError) as why:
        raise ExportError(f"the evaluation in {folder} cannot be read ({type(why).__name__}: "
                          f"{why}); export the model again") from None
