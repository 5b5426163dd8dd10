"""How well a model answers, sample by sample, and the gate between two such lists."""
from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sized
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch

from .batches import Batch, Model, Tensors
from .needs import ExportError
from .progress import counted

IGNORED = -100           # a target that cross entropy leaves out
RESAMPLES = 10_000       # of the paired bootstrap


class Question(NamedTuple):
    """One batch as the model and the metric see it."""

    inputs: Tensors
    target: torch.Tensor | None
    batch: Batch = None


@dataclass(frozen=True)
class Metric:
    """name: accuracy, perplexity, loss or custom. shifted: position t predicts target t + 1."""

    name: str
    shifted: bool = False
    function: Callable | None = None


@dataclass
class Scores:
    """values: per sample, higher is better. loss, accuracy: over all targets, if known."""

    metric: str
    values: torch.Tensor
    loss: float | None = None
    accuracy: float | None = None

    @property
    def relative(self) -> bool:
        """Whether a drop counts as a share of the reference's loss."""
        return self.metric in ("perplexity", "loss")

    @property
    def value(self) -> float:
        """The figure that `metric` names."""
        if self.loss is None or not self.relative:
            return float(self.values.mean())
        return self.loss if self.metric == "loss" else math.exp(min(self.loss, 700))

    def summary(self) -> dict[str, Any]:
        """For the report; a metric of the script's own stands as `score`."""
        return {"loss": self.loss, "accuracy": self.accuracy, "samples": len(self.values),
                "score": None if self.loss is not None else self.value, "value": self.value}


def _sums(logits: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
    """[3, B]: cross entropy, right answers, how many targets count.

    logits: [B, C], [B, C, ...] or [B, ..., C]; target: [B] or [B, ...] of integers.
    """
    if logits.dim() != target.dim() + 1 or target.is_floating_point():
        raise ValueError
    if logits.shape[:-1] != target.shape:
        logits = logits.movedim(1, -1)
    if logits.shape[:-1] != target.shape:
        raise ValueError
    # A sequence at a time: the softmax of a batch over a vocabulary can be larger than the model.
    step, parts = 1 if target.dim() > 1 else len(target), []
    for some, wanted in zip(logits.split(step), target.split(step)):
        flat, right = some.reshape(-1, some.shape[-1]).float(), wanted.reshape(-1).long()
        loss = torch.nn.functional.cross_entropy(flat, right, reduction="none",
                                                 ignore_index=IGNORED)
        parts.append(torch.stack([v.reshape(len(wanted), -1).double().sum(1)
                                  for v in (loss, flat.argmax(1) == right, right != IGNORED)]))
    return torch.cat(parts, 1)


def _classify(output: torch.Tensor, target: torch.Tensor | None, shifted: bool) -> torch.Tensor:
    try:
        if target is None:
            raise ValueError
        return _sums(output[:, :-1], target[:, 1:]) if shifted else _sums(output, target)
    except (ValueError, RuntimeError, IndexError):
        shape = "nothing" if target is None else f"{target.dtype} {list(target.shape)}"
        raise ExportError(
            f"cannot judge an output {list(output.shape)} by a target {shape}; say how: "
            "run.export(eval=data, metric=lambda output, batch: score_of_each_sample), where a "
            "higher score is better") from None


def evaluate(model: Model, questions: Iterable[Question], metric: Metric, what: str) -> Scores:
    """what: names the model in lines of progress."""
    parts = []
    total = len(questions) if isinstance(questions, Sized) else getattr(questions, "total", None)
    for question in counted(questions, f"evaluating {what}", total):
        with torch.no_grad():
            out = model(*question.inputs)
        if metric.function:
            value = metric.function(out[0] if len(out) == 1 else out, question.batch)
            parts.append(torch.as_tensor(value).detach().cpu().reshape(1, -1).double())
        else:
            parts.append(_classify(out[0], question.target, metric.shifted))
        del out
    if not parts:
        raise ExportError("the evaluation data has no batch")
    if metric.function:
        return Scores(metric.name, torch.cat(parts, 1)[0])
    loss, right, count = torch.cat(parts, 1)
    targets = max(float(count.sum()), 1)
    values = right[count > 0] if metric.name == "accuracy" else -loss / count.clamp(min=1)
    return Scores(metric.name, values, float(loss.sum()) / targets, float(right.sum()) / targets)


def decide(reference: Scores, candidate: Scores, max_drop: float, seed: int) -> dict[str, Any]:
    """The gate: a paired bootstrap over the samples, as for built-in models.

    drop: reference minus candidate; low95: lower 95 % bound of candidate minus reference; it
    passes when low95 >= -max_drop. With a loss all three are shares of the reference's loss.
    """
    import numpy
    if len(reference.values) != len(candidate.values):
        raise ExportError(f"the evaluation data gave {len(reference.values)} samples and then "
                          f"{len(candidate.values)}; it must be the same each time")
    gain = (candidate.values - reference.values).numpy()
    if not len(gain) or not numpy.isfinite(gain).all() or math.isnan(candidate.loss or 0):
        return {"drop": math.inf, "low95": -math.inf, "max_drop": max_drop, "passed": False}
    return bootstrap(reference.values, candidate.values, reference.relative, max_drop, seed)


def bootstrap(reference: torch.Tensor, candidate: torch.Tensor, relative: bool, max_drop: float,
              seed: int) -> dict[str, Any]:
    """Computes the result of decide() from the scores of each sample, without checking them."""
    import numpy
    gain = (candidate - reference).numpy()
    if relative:
        gain = gain / max(abs(float(reference.mean())), 1e-12)
    values, times = numpy.unique(gain, return_counts=True)
    if len(values) > 1000:           # then 1000 groups of samples are resampled
        values = numpy.array([part.mean() for part in numpy.array_split(gain, 1000)])
        times = numpy.ones(1000, dtype=numpy.int64)
    count = int(times.sum())
    drawn = numpy.random.default_rng(seed).multinomial(count, times / count, size=RESAMPLES)
    low95 = float(numpy.sort(drawn @ values)[RESAMPLES // 20]) / count
    return {"drop": 0 - float(gain.mean()), "low95": low95, "max_drop": max_drop,
            "passed": low95 >= -max_drop}
