"""The export before the training: each format once, with the first weights and a few samples.

It raises only what a training cannot mend. So no score decides anything.
"""
from __future__ import annotations

import itertools
import math
import shutil
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from ..common.size_text import size_text
from . import blind_metric, evaluation, llama_cpp, pretrained
from .batches import Batch, FirstBatches, to_cpu
from .needs import ExportError, check_packages
from .pipeline import JUDGED, NO_TEXT, DivergedError, Pipeline
from .questions import Questions
from .search import References

if TYPE_CHECKING:
    from ..export import Work

BATCHES, WINDOWS, CALIBRATION_SAMPLES = 2, 2, 16
PARAMETERS_MAX = 2e9        # the files of more keep the GPUs waiting for many minutes
PARAMETER_BYTES = 12        # an export needs at least that, in memory and on disk


def _need_bytes(model: torch.nn.Module) -> int:
    return PARAMETER_BYTES * sum(each.numel() for each in model.parameters())


def is_too_large(model: torch.nn.Module, request: dict[str, Any]) -> bool:
    """For a trial that calls the model and writes its files."""
    return _need_bytes(model) > min(PARAMETER_BYTES * PARAMETERS_MAX, int(request["free_bytes"]),
                                    shutil.disk_usage(request["dir"]).free)


class Trial(Pipeline):
    onnx_bound = 0.1        # rounding depends on the weights

    def __init__(self, work: Work) -> None:
        work.request.update(max_drop=math.inf, max_total_drop=math.inf, serve=None)
        if work.request["quantize"]:
            work.request["quantize"]["images"] = CALIBRATION_SAMPLES
        super().__init__(work)
        self.gate.takes_first = True

    def run(self) -> dict[str, Any]:
        try:
            answer = super().run()
            if "failure" in answer:
                raise ExportError(answer["failure"])
        except ExportError as why:
            if isinstance(why, DivergedError) or self._returns_nan():
                return {"untried": "the model returns NaN or infinity before its training"}
            raise
        is_served = self.request["formats"] == ["onnx"]
        return {"signature": answer.get("signature", "") if is_served else ""}

    def glance(self) -> dict[str, Any]:
        """The checks that neither call nor copy the model."""
        work, formats = self.work, self.request["formats"]
        check_packages(",".join(formats))
        work.example()
        if work.eval or self.wants or "gguf" in formats:
            for batch in self._judged_data():
                work.inputs(to_cpu(batch))
        self.inner = pretrained.find(work.model)
        if set(formats) - {"onnx"}:
            self._check_mergeable()
        if "gguf" in formats and work.tokenizer is None:
            raise ExportError(NO_TEXT)
        if "onnx" not in formats:       # a graph has names of its own
            self.layers.check([name for name, _ in work.model.named_modules()])
        need_bytes, free_bytes = _need_bytes(work.model), self.request["free_bytes"]
        if need_bytes <= free_bytes:
            return {}
        return {"untried": f"the export needs at least {size_text(need_bytes)} of memory, and "
                           f"this machine has {size_text(free_bytes)} free"}

    def _returns_nan(self) -> bool:
        return hasattr(self, "example") and not all(
            each.isfinite().all() for each in self.work.call(*self.example))

    def _judged_data(self) -> Iterable[Batch]:
        return list(itertools.islice(super()._judged_data(), BATCHES))

    def _check_metric(self, questions: Questions, references: References) -> None:
        """On a few samples, noise can get the scores of an untrained model by chance."""
        super()._check_metric(questions, references)
        if self._blind and (self._probe.calls_model or not self._probe.reads_output):
            raise ExportError(blind_metric.ADVICE)
        self._blind = False

    def _speed(self, model: object) -> None:
        return None

    def _check_lengths(self, path: Path) -> None:
        """The ranges depend on the weights."""

    def _windows(self, path: Path, text: evaluation.Text) -> llama_cpp.Windows:
        """Only all samples show whether the text is long enough."""
        work, folder = self.work, self.top / "text"
        evaluation.store(self._questions_of(FirstBatches(super()._judged_data(), JUDGED)),
                         work.outputs.input_names, work.tokenizer, folder)
        windows = llama_cpp.Windows(path, evaluation.load(folder).text)
        del windows.tokens[WINDOWS * windows.text.window:]
        return windows
