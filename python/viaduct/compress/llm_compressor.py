"""compressed-tensors through llm-compressor, for vLLM. Each step runs in that tool's Python."""
from __future__ import annotations

import functools
import json
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, cast

import torch

from . import evaluation, pretrained
from .layers import Layers
from .llama_cpp import Windows
from .needs import ExportError, compressor_python, own_command
from .progress import run_tool
from .scores import Scores, evaluate
from .search import Way
from .tensor_file import load_file

GROUPS = (128, 64, 32)      # weights that share a scale; a layer's width must be a multiple
# method: bits, whether it needs samples
METHODS = {"W8A16": (8, False), "W8A8 dynamic": (8, False), "W8A8 static": (8, True),
           "W4A16": (4, False), "W4A16 GPTQ": (4, True)}


def _ask(**request: Any) -> dict[str, Any]:
    command = own_command(compressor_python(), "llm-compressor", json.dumps(request))
    text = run_tool("llm-compressor", command, answers_errors=True)
    answer = json.loads(text.splitlines()[-1])
    if "error" in answer:
        raise ExportError(f"llm-compressor: {answer['error']}")
    return answer


def _scores(answer: dict[str, Any]) -> Scores:
    values = [float("nan") if value is None else value for value in answer["values"]]
    return Scores(answer["metric"], torch.tensor(values, dtype=torch.float64), answer["loss"],
                  answer["accuracy"])


def score(folder: Path, stored: Path, gguf: Path | None) -> Scores:
    """gguf: score it on the windows of this file."""
    return _scores(_ask(folder=str(folder), evaluation=str(stored), gguf=gguf and str(gguf)))


class Compressor:
    """Quantizes a merged folder, and scores the result in the same process."""

    def __init__(self, source: Path, stored: Path, samples: Callable[[], Path],
                 model: torch.nn.Module, layers: Layers) -> None:
        """samples: writes the batches for calibration."""
        self._source, self._stored, self._samples = source, stored, samples
        layers.check([name for name, _ in model.named_modules()])
        dense = {name: each for name, each in model.named_modules()
                 if isinstance(each, torch.nn.Linear)}
        # The head stays in float, as vLLM's models have it.
        self._floats = [name for name in dense if layers.stays_float([name])
                        or name == list(dense)[-1]]
        widths = {each.in_features for name, each in dense.items() if name not in self._floats}
        if not widths:
            raise ExportError("compressed-tensors quantizes torch.nn.Linear, and the model has no "
                              "such layer to quantize. Export it as gguf or onnx")
        self._group = next((g for g in GROUPS if all(width % g == 0 for width in widths)), None)
        self.scores = Scores("", torch.empty(0))        # of the folder that was written last

    def ways(self, scheme: str, bits: int) -> Iterator[Way]:
        methods = {"static": ["W8A8 static"], "dynamic": ["W8A8 dynamic"],
                   "weight-only": ["W8A16"] if bits != 4 else ["W4A16", "W4A16 GPTQ"],
                   "auto": ["W8A16", "W4A16", "W4A16 GPTQ"]}[scheme]
        for method in methods:
            if bits in (0, METHODS[method][0]):
                yield Way(method, METHODS[method][0], functools.partial(self._write, method))

    def _write(self, method: str, folder: Path) -> None:
        self.scores = _scores(_ask(
            source=str(self._source), folder=str(folder), evaluation=str(self._stored),
            method=method, floats=self._floats, group=self._group,
            samples=str(self._samples()) if METHODS[method][1] else None))


# ---- in llm-compressor's Python ----
def _modifier(request: dict[str, Any]) -> Any:
    from llmcompressor.modifiers.quantization import GPTQModifier, QuantizationModifier
    method, integers = request["method"], {"type": "int", "symmetric": True, "num_bits": 8}
    weights = {**integers, "num_bits": METHODS[method][0], "strategy": "channel"}
    if method.startswith("W4") and request["group"]:
        weights.update(strategy="group", group_size=request["group"])
    values = {"W8A8 dynamic": {**integers, "strategy": "token", "dynamic": True},
              "W8A8 static": {**integers, "strategy": "tensor"}}.get(method)
    group = {"targets": ["Linear"], "weights": weights, "input_activations": values}
    kind = GPTQModifier if method.endswith("GPTQ") else QuantizationModifier
    return kind(config_groups={"group_0": group}, ignore=request["floats"])


def _quantize(request: dict[str, Any]) -> None:
    from llmcompressor import oneshot
    source, folder = Path(request["source"]), Path(request["folder"])
    model = pretrained.load(source, "auto")
    data: torch.utils.data.DataLoader[object] | None = None
    if request["samples"]:
        batches: dict[str, dict[str, torch.Tensor]] = {}
        for key, tensor in load_file(request["samples"]).items():
            number, _, name = key.partition(".")
            batches.setdefault(number, {})[name] = tensor.clone()
        data = torch.utils.data.DataLoader(cast(Any, list(batches.values())), batch_size=None)
    oneshot(model=model, recipe=_modifier(request), dataset=data)
    model.save_pretrained(folder, save_compressed=True)
    for path in source.iterdir():       # the tokenizer
        if path.is_file() and ".safetensors" not in path.name and not (folder / path.name).exists():
            shutil.copyfile(path, folder / path.name)


def serve(request: dict[str, Any]) -> dict[str, Any]:
    if "method" in request:
        _quantize(request)
    stored = evaluation.load(Path(request["evaluation"]))
    model = pretrained.as_function(pretrained.load(Path(request["folder"])), stored.names)
    if request.get("gguf"):
        windows = Windows(Path(request["gguf"]), stored.text)
        scores = windows.score_model(model, stored.names, "compressed-tensors")
    else:
        scores = evaluate(model, stored.questions, stored.metric, "compressed-tensors")
    return {"metric": scores.metric, "values": scores.values.tolist(), "loss": scores.loss,
            "accuracy": scores.accuracy}
