"""Helpers that `viaduct.export` offers since a release, and that compress/ has in another form.

Viaduct's own export does not use them. They stay as they are, for scripts that import them.
"""
from __future__ import annotations

import contextlib
import io
import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from .compress import scores as compress_scores
from .compress.batches import Batch, Inputs, target_of, to_cpu, values_of
from .compress.needs import ExportError
from .compress.onnx_file import Session

IGNORED = -100           # a target that cross entropy leaves out
RESAMPLES = compress_scores.RESAMPLES
JUDGED = 2048            # training samples for the gate when there is no evaluation data
CALIBRATIONS = {"mse": "Percentile", "percentile": "Percentile", "entropy": "Entropy",
                "minmax": "MinMax"}
PRODUCTS = ["Conv", "ConvTranspose", "Gemm", "MatMul"]


class Scores:
    """Per sample of the evaluation data, in order.

    score: higher is better; the gate compares it. relative: a fall counts as a share of the float
    model's own, as with a loss. loss, accuracy: over all samples, None when not known.
    """

    def __init__(self) -> None:
        self.score: list[torch.Tensor] = []
        self.relative = False
        self.loss: float | None = None
        self.accuracy: float | None = None

    @property
    def values(self) -> torch.Tensor:
        """[N] scores."""
        return torch.cat(self.score).double()

    def summary(self) -> dict[str, Any]:
        """For the report; a metric of the script's own stands as `score`."""
        score = None if self.loss is not None else float(self.values.mean())
        return {"loss": self.loss, "accuracy": self.accuracy, "score": score,
                "samples": len(self.values)}


def classify(logits: torch.Tensor, target: torch.Tensor) -> tuple[torch.Tensor, ...]:
    """Sums per sample, each [B]: cross entropy, right answers, how many targets count.

    logits: [B, C], [B, C, ...] or [B, ..., C]; target: [B] or [B, ...] of integers.
    """
    if logits.dim() != target.dim() + 1 or target.is_floating_point():
        raise ValueError
    if logits.dim() > 2 and logits.shape[:-1] == target.shape:
        logits = logits.movedim(-1, 1)
    loss = torch.nn.functional.cross_entropy(logits.float(), target.long(), reduction="none",
                                             ignore_index=IGNORED)
    counts = target != IGNORED
    right = (logits.argmax(1) == target) & counts
    return tuple(v.reshape(len(target), -1).sum(1).double() for v in (loss, right, counts))


def evaluate(model: Callable[..., tuple[torch.Tensor, ...]], data: Iterable[Batch],
             inputs: Callable[[Batch], Inputs], metric: Callable | None = None,
             shifted: bool = False) -> Scores:
    """Runs the model over all batches.

    metric(outputs, batch) -> [B] scores, higher is better; default: classification of the first
    output, where a sequence of targets is judged by its loss. shifted: position t predicts the
    target at t + 1, as in Hugging Face's causal language models.
    """
    scores, sums, sequence = Scores(), [], False
    for batch in data:
        batch = to_cpu(batch)
        out = model(*values_of(inputs(batch)))
        if metric:
            value = torch.as_tensor(metric(out[0] if len(out) == 1 else out, batch))
            scores.score.append(value.detach().cpu().reshape(-1))
            continue
        target = target_of(batch)
        try:
            if target is None:
                raise ValueError
            logits = out[0][:, :-1] if shifted else out[0]
            loss, right, count = classify(logits, target[:, 1:] if shifted else target)
        except (ValueError, RuntimeError, IndexError):
            shape = "nothing" if target is None else f"{target.dtype} {list(target.shape)}"
            raise ExportError(
                f"cannot judge an output {list(out[0].shape)} by a target {shape}; say how: "
                "run.leave(eval=data, metric=lambda output, batch: score_of_each_sample), where a "
                "higher score is better") from None
        sequence = sequence or target.dim() > 1
        sums.append(torch.stack([loss, right, count]))
        scores.score.append(-loss / count.clamp(min=1) if sequence else right)
    if not scores.score:
        raise ExportError("the evaluation data has no batch")
    if sums:
        loss, right, count = torch.cat(sums, 1).sum(1).tolist()
        scores.loss, scores.accuracy = loss / max(count, 1), right / max(count, 1)
    scores.relative = sequence
    return scores


def decide(floats: Scores, integers: Scores, max_drop: float, seed: int) -> dict[str, Any]:
    """The gate: a paired bootstrap over the samples, as for built-in models.

    drop: float minus quantized; low95: lower 95 % bound of quantized minus float; it passes when
    low95 >= -max_drop. With a loss all three are shares of the float model's loss.
    """
    return compress_scores.bootstrap(floats.values, integers.values, floats.relative, max_drop,
                                     seed)


def ways_to_quantize(calibration: str) -> Iterator[tuple[str, str | None, list[str] | None]]:
    """Name, calibration (None: values are quantized while the model runs) and operators, finer and
    finer."""
    first = CALIBRATIONS[calibration]
    for method in dict.fromkeys([first, "Percentile", "MinMax", "Entropy"]):
        yield f"static, {method.lower()}", method, None
    yield f"static, {first.lower()}, products only", first, PRODUCTS
    yield "dynamic", None, PRODUCTS


def quantize(source: str, out: str, samples: list[tuple[torch.Tensor, ...]],
             method: str | None, operators: list[str] | None) -> None:
    """Writes an int8 copy of an ONNX file by ONNX Runtime's quantizer.

    samples: batches of inputs that ranges are measured on. Weights have 7 bits: CPUs without VNNI
    add products in 16 bits, where 8 would overflow.
    """
    from onnxruntime import quantization as q
    common = {"per_channel": True, "reduce_range": True, "weight_type": q.QuantType.QInt8,
              "op_types_to_quantize": operators}
    logging.getLogger().setLevel(logging.ERROR)     # it advises steps that the exporter has done
    if method is None:
        q.quantize_dynamic(source, out, **common)
        return
    session = Session(source)

    class Reader(q.CalibrationDataReader):
        def __init__(self) -> None:
            self.left = iter(samples)

        def get_next(self) -> dict | None:
            tensors = next(self.left, None)
            return None if tensors is None else session.feed(tensors)

    with contextlib.redirect_stdout(io.StringIO()):  # it prints each of its steps
        q.quantize_static(source, out, Reader(), quant_format=q.QuantFormat.QDQ,
                          activation_type=q.QuantType.QUInt8,
                          calibrate_method=getattr(q.CalibrationMethod, method), **common)
