"""Scores of published folders, long after their export and without their script."""
from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from . import evaluation, llm_compressor, pretrained
from .batches import Model
from .evaluation import Evaluation
from .llama_cpp import Windows
from .needs import ExportError
from .onnx_file import Session
from .scores import Scores, decide, evaluate


def format_of(folder: Path) -> str:
    for format_ in ("gguf", "onnx"):
        if (folder / f"model.{format_}").is_file():
            return format_
    if not (folder / "config.json").is_file():
        raise ExportError(f"{folder} has no model.onnx, model.gguf or config.json, so only the "
                          "training script can run it")
    quantized = "quantization_config" in json.loads((folder / "config.json").read_bytes())
    return "compressed-tensors" if quantized else "huggingface"


def _check_tokenizer(folder: Path, stored: Evaluation) -> None:
    """The stored inputs are token ids, so they alone would not show a wrong tokenizer."""
    if stored.vocabulary_sha256 and (folder / "tokenizer_config.json").is_file():
        from transformers import AutoTokenizer
        own = AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
        if pretrained.vocabulary_sha256(own) != stored.vocabulary_sha256:
            raise ExportError(f"the tokenizer of {folder} is not that of the evaluation")


def _open(folder: Path, stored: Evaluation) -> Model:
    _check_tokenizer(folder, stored)
    if format_of(folder) != "onnx":
        return pretrained.as_function(pretrained.load(folder), stored.names)
    session = Session(str(folder / "model.onnx"))
    names = [value.name for value in session.inputs]
    if names != stored.names:
        raise ExportError(f"{folder} has the inputs {names}, and the evaluation {stored.names}")
    return session


def _score(folder: Path, stored: Evaluation, path: Path, windows: Windows | None) -> Scores:
    """windows: of a GGUF file in the comparison."""
    format_ = format_of(folder)
    if windows and format_ == "gguf":
        if Windows(folder / "model.gguf", stored.text).tokens != windows.tokens:
            raise ExportError("the two GGUF files have different tokenizers")
        return windows.score_file(folder / "model.gguf")
    if not windows and stored.metric.name == "custom":
        raise ExportError("the evaluation has the metric of a script, which only that script can "
                          "compute")
    if format_ == "compressed-tensors":
        _check_tokenizer(folder, stored)
        return llm_compressor.score(folder, path, windows.path if windows else None)
    if windows:
        return windows.score_model(_open(folder, stored), stored.names, folder.name)
    return evaluate(_open(folder, stored), stored.questions, stored.metric, folder.name)


def _score_all(folders: list[Path], path: Path) -> list[Scores]:
    stored = evaluation.load(path)
    gguf = next((folder for folder in folders if format_of(folder) == "gguf"), None)
    windows = Windows(gguf / "model.gguf", stored.text) if gguf else None
    return [_score(folder, stored, path, windows) for folder in folders]


def score(folder: str, stored: str) -> Scores:
    return _score_all([Path(folder)], Path(stored))[0]


def compare(candidate: str, champion: str, stored: str, max_drop: float) -> dict[str, Any]:
    new, old = _score_all([Path(candidate), Path(champion)], Path(stored))
    return {"metric": new.metric, "candidate": new.value, "champion": old.value,
            "samples": len(new.values), **decide(old, new, max_drop, seed=0)}
