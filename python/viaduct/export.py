"""What comes after training, for the model of a script: ONNX, int8, and the numbers of both.

After the last checkpoint `viaduct export` starts the script once more, with VIADUCT_PHASE=export.
`viaduct.join` then loads the checkpoint into the model, the loader yields nothing, and
`run.leave(eval=...)` writes the files that the spec's `export` section asks for. The script ends
there: what stands behind `leave` does not run a second time.

The stage (export/script.c) says in a JSON file what it wants, publishes the files and writes the
report; this module makes the files and measures them. torch is needed, and for ONNX files the
packages onnx, onnxscript and onnxruntime.
"""
from __future__ import annotations

import contextlib
import importlib.util
import inspect
import io
import json
import logging
import math
import mmap
import os
import shutil
import sys
import textwrap
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Optional, Union

import torch

from . import frozen, parallel, versions
from .errors import ViaductError, describe
from .optimizer import unwrap as unwrap_optimizer
from .parts import steps_of_pass
from .tensors import unwrap

Batch = Any
Inputs = Union[tuple, dict]
IGNORED = -100           # a target that cross entropy leaves out
RESAMPLES = 10_000       # of the paired bootstrap
BOUND = 1e-4             # of ONNX Runtime's output to PyTorch's, as a share of the largest value
TARGETS = ("labels", "label", "label_ids", "target", "targets")
PACKAGES = {"onnx": ("onnx", "onnxscript", "onnxruntime"), "quantize": ("onnx", "onnxruntime")}


class ExportError(ViaductError):
    """Something that the user can change; the text says what."""


def check_packages(wanted: Optional[str] = None) -> None:
    """Raises ExportError when a package that the export needs after training is missing or old.

    wanted: formats and steps of the spec's `export` section, as in VIADUCT_EXPORT:
    "onnx,safetensors,quantize".
    """
    words = (os.environ.get("VIADUCT_EXPORT", "") if wanted is None else wanted).split(",")
    if "onnx" in words and versions.older(torch.__version__, versions.TORCH_FOR_ONNX):
        raise ExportError(
            f"after training, the export to ONNX needs torch {versions.TORCH_FOR_ONNX} or newer; "
            f"this is {torch.__version__}. {versions.upgrade('torch', versions.TORCH_FOR_ONNX)}. "
            "Or train without: export.to=[safetensors] export.quantize=null")
    needed = dict.fromkeys(p for word in words for p in PACKAGES.get(word, ()))
    missing = [p for p in needed if importlib.util.find_spec(p) is None]
    if missing:
        raise ExportError(
            f"after training, the export needs {' and '.join(missing)}, which this Python lacks. "
            f"Install: {sys.executable} -m pip install {' '.join(missing)}. Or train "
            "without: export.to=[safetensors] export.quantize=null")


# ---- tensors of a checkpoint ----
DTYPES = {"F64": torch.float64, "F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16,
          "I64": torch.int64, "I32": torch.int32, "I16": torch.int16, "I8": torch.int8,
          "U8": torch.uint8, "BOOL": torch.bool, "C64": torch.complex64,
          "F8_E4M3": torch.float8_e4m3fn, "F8_E5M2": torch.float8_e5m2}


def load_file(path: str) -> dict[str, torch.Tensor]:
    """The tensors of a .safetensors file by name; they read the file when they are used."""
    with open(path, "rb") as f:
        length = int.from_bytes(f.read(8), "little")
        header = json.loads(f.read(length))
        data = mmap.mmap(f.fileno(), 0, access=mmap.ACCESS_COPY)
    tensors = {}
    for name, entry in header.items():
        if name != "__metadata__":
            first, end = entry["data_offsets"]
            dtype = DTYPES[entry["dtype"]]
            count = (end - first) // dtype.itemsize
            flat = (torch.frombuffer(data, dtype=dtype, count=count, offset=8 + length + first)
                    if count else torch.empty(0, dtype=dtype))
            tensors[name] = flat.reshape(entry["shape"])
    return tensors


def load_checkpoint(model: torch.nn.Module, path: str, ignored: Iterable[str] = ()) -> None:
    """Puts the tensors of a file into the model's parameters and buffers, by name.

    ignored: names that the run did not hold; the script has loaded these tensors itself.
    """
    tensors, now = load_file(path), model.state_dict()
    tensors.update({name: now[name] for name in ignored if name in now})
    try:
        model.load_state_dict(tensors, strict=True)
    except RuntimeError as e:
        raise ExportError(f"the model is not the one that was trained: {e}") from None


# ---- batches ----
def is_indexed(data: Any) -> bool:
    """Whether it is a data set whose samples can be drawn by number."""
    return (hasattr(data, "__getitem__") and hasattr(data, "__len__")
            and not isinstance(data, torch.utils.data.IterableDataset))


class Data:
    """Batches of a data set, again and again.

    data: a Dataset (its samples are put together by `collate`), or what yields batches, such as a
    DataLoader.
    """

    def __init__(self, data: Any, batch_size: int = 1, collate: Optional[Callable] = None):
        samples = hasattr(data, "__getitem__") and hasattr(data, "__len__")
        if samples and not isinstance(data, torch.utils.data.DataLoader):
            self.batches: Iterable = torch.utils.data.DataLoader(
                data, batch_size=batch_size, collate_fn=collate)
        elif iter(data) is data:     # a generator runs once
            self.batches = list(data)
        else:
            self.batches = data

    def __iter__(self) -> Iterator[Batch]:
        return iter(self.batches)


class FirstBatches:
    """Batches with about the first `count` samples of a data set, again and again."""

    def __init__(self, data: Iterable[Batch], count: int):
        self.data, self.count = data, count

    def __iter__(self) -> Iterator[Batch]:
        left = self.count
        for batch in self.data:
            yield batch
            left -= len(next(iter(batch.values())) if isinstance(batch, Mapping) else batch[0])
            if left <= 0:
                return


def to_cpu(value: Any) -> Any:
    """The same batch with its tensors on the CPU."""
    if isinstance(value, torch.Tensor):
        return value.detach().cpu()
    if isinstance(value, Mapping):
        return {k: to_cpu(v) for k, v in value.items()}
    if isinstance(value, (tuple, list)):
        return type(value)(to_cpu(v) for v in value) if type(value) in (tuple, list) else value
    return value


def forward_names(model: torch.nn.Module) -> list[str]:
    """Names of the parameters of model.forward, without *args and **kwargs."""
    kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return [p.name for p in inspect.signature(model.forward).parameters.values() if p.kind in kinds]


def default_inputs(model: torch.nn.Module, batch: Batch) -> Inputs:
    """What the usual loop gives to the model: all of (x, ..., y) but y, or a dict's entries that
    forward knows, without labels."""
    if isinstance(batch, torch.Tensor):
        return (batch,)
    if isinstance(batch, Mapping):
        known = set(forward_names(model)) - set(TARGETS)
        return {k: v for k, v in batch.items() if k in known and isinstance(v, torch.Tensor)}
    if isinstance(batch, (tuple, list)) and batch:
        return tuple(batch[:-1]) if len(batch) > 1 else tuple(batch)
    raise ExportError(f"a batch is a {type(batch).__name__}; say how your loop calls the model: "
                      "run.leave(inputs=lambda batch: (batch.x,))")


def values_of(given: Inputs) -> tuple[torch.Tensor, ...]:
    """The tensors of a tuple or dict of inputs."""
    return tuple(given.values() if isinstance(given, Mapping) else given)


def target_of(batch: Batch) -> Optional[torch.Tensor]:
    """The labels of (x, ..., y), or of a dict with `labels`."""
    if isinstance(batch, Mapping):
        return next((batch[k] for k in TARGETS if isinstance(batch.get(k), torch.Tensor)), None)
    if isinstance(batch, (tuple, list)) and len(batch) > 1 and isinstance(batch[-1], torch.Tensor):
        return batch[-1]
    return None


class Outputs(torch.nn.Module):
    """The model with tensors in, tensors out: what an ONNX graph can be.

    Of a Hugging Face output the tensors by their names, without caches; of tuples their tensors.
    """

    def __init__(self, model: torch.nn.Module, inputs: Inputs,
                 constants: Optional[Mapping[str, Any]] = None):
        super().__init__()
        self.model, self.constants = model, dict(constants or {})
        self.keywords = list(inputs) if isinstance(inputs, Mapping) else None
        self.input_names = self.keywords or self._positional(len(inputs))
        self.output_names: list[str] = []
        self.eval()

    def _positional(self, count: int) -> list[str]:
        names = forward_names(self.model)[:count]
        return names + [f"input_{i}" for i in range(len(names), count)]

    def forward(self, *tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        out = (self.model(**dict(zip(self.keywords, tensors)), **self.constants) if self.keywords
               else self.model(*tensors, **self.constants))
        if isinstance(out, torch.Tensor):
            out = {"output": out}
        elif not isinstance(out, Mapping):
            out = {f"output_{i}" if i else "output": v for i, v in enumerate(out)}
        out = {k: v for k, v in out.items() if isinstance(v, torch.Tensor) and k != "loss"}
        self.output_names = list(out)
        return tuple(out.values())


# ---- measuring ----
class Scores:
    """Per sample of the evaluation data, in order.

    score: higher is better; the gate compares it. relative: a fall counts as a share of the float
    model's own, as with a loss. loss, accuracy: over all samples, None when not known.
    """

    def __init__(self) -> None:
        self.score: list[torch.Tensor] = []
        self.relative = False
        self.loss: Optional[float] = None
        self.accuracy: Optional[float] = None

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
             inputs: Callable[[Batch], Inputs], metric: Optional[Callable] = None,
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
    import numpy
    gain = (integers.values - floats.values).numpy()
    if floats.relative:
        gain = gain / max(abs(float(floats.values.mean())), 1e-12)
    values, times = numpy.unique(gain, return_counts=True)
    if len(values) > 1000:           # then 1000 groups of samples are resampled
        values = numpy.array([part.mean() for part in numpy.array_split(gain, 1000)])
        times = numpy.ones(1000, dtype=numpy.int64)
    count = int(times.sum())
    drawn = numpy.random.default_rng(seed).multinomial(count, times / count, size=RESAMPLES)
    low95 = float(numpy.sort(drawn @ values)[RESAMPLES // 20]) / count
    return {"drop": 0 - float(gain.mean()), "low95": low95, "max_drop": max_drop,
            "passed": low95 >= -max_drop}


# ---- ONNX ----
class Session:
    """An ONNX file in ONNX Runtime on this machine's CPU; called as the model is, with tensors."""

    def __init__(self, path: str, threads: int = 0):
        import onnxruntime
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = threads
        options.log_severity_level = 3
        self.session = onnxruntime.InferenceSession(path, options,
                                                    providers=["CPUExecutionProvider"])
        self.inputs = self.session.get_inputs()

    def feed(self, tensors: Iterable[torch.Tensor]) -> dict[str, Any]:
        """Arrays by the names of the inputs; floats of any width as the graph has them."""
        return {i.name: (t.float() if t.is_floating_point() else t).numpy()
                for i, t in zip(self.inputs, tensors)}

    def describe(self) -> dict[str, list[dict[str, Any]]]:
        """Inputs and outputs: name, type ("int64"), shape with -1 for what may vary."""
        def entry(v: Any) -> dict[str, Any]:
            kind = v.type[len("tensor("):-1]
            kind = {"float": "float32", "double": "float64"}.get(kind, kind)
            return {"name": v.name, "type": kind,
                    "shape": [d if isinstance(d, int) else -1 for d in v.shape]}
        return {"inputs": [entry(v) for v in self.inputs],
                "outputs": [entry(v) for v in self.session.get_outputs()]}

    def __call__(self, *tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        return tuple(torch.from_numpy(v) for v in self.session.run(None, self.feed(tensors)))


TRITON = {"float32": "FP32", "float64": "FP64", "float16": "FP16"}     # others: in capitals


def signature(inputs: list[dict[str, Any]], outputs: list[dict[str, Any]]) -> str:
    """The lines of Triton's config.pbtxt on batch, inputs and outputs.

    Triton puts requests together when the batch is the first dimension of every tensor.
    """
    batched = all(v["shape"][:1] == [-1] for v in inputs + outputs)
    lines = [f"max_batch_size: {64 if batched else 0}"]
    for key, values in ("input", inputs), ("output", outputs):
        entries = []
        for v in values:
            dims = v["shape"][1:] if batched else v["shape"]
            shape = "dims: [ " + ", ".join(map(str, dims or [1])) + " ]"
            if not dims:             # one element a sample; Triton wants a dimension
                shape += " reshape: { shape: [ ] }"
            kind = TRITON.get(v["type"], v["type"].upper())
            entries.append(f"{{ name: {json.dumps(v['name'])} data_type: TYPE_{kind} {shape} }}")
        lines.append(f"{key} [ {', '.join(entries)} ]")
    return "\n".join(lines) + "\n"


def latency_ms(path: str, example: tuple[torch.Tensor, ...]) -> dict[str, float]:
    """Milliseconds of one sample on one thread, median and 99th percentile."""
    session = Session(path, threads=1)
    feed = session.feed(t[:1] for t in example)
    times: list[float] = []
    end = time.perf_counter() + 1
    while len(times) < 20 or (len(times) < 500 and time.perf_counter() < end):
        begin = time.perf_counter()
        session.session.run(None, feed)
        times.append(1e3 * (time.perf_counter() - begin))
    times = sorted(times[3:])        # the first ones prepare memory
    return {"p50": times[len(times) // 2], "p99": times[len(times) * 99 // 100]}


def difference(got: tuple[torch.Tensor, ...], want: tuple[torch.Tensor, ...]) -> float:
    """Largest difference of two models' outputs, as a share of the largest output (at least 1)."""
    worst = 0.0
    for a, b in zip(got, want):
        if a.shape != b.shape:
            return math.inf
        if a.numel():
            b = b.double()
            gap = float((a.double() - b).abs().max()) / max(1.0, float(b.abs().max()))
            worst = max(worst, math.inf if math.isnan(gap) else gap)
    return worst


def shorter(example: tuple[torch.Tensor, ...], axis: int) -> tuple[torch.Tensor, ...]:
    """The same inputs with less of one axis."""
    return tuple(t.narrow(axis, 0, max(1, t.shape[axis] // 2)) if t.dim() > axis else t
                 for t in example)


def cause_of(error: BaseException) -> str:
    """The first line of the innermost error. The outer ones only name the exporter's stage."""
    while error.__cause__:
        error = error.__cause__
    line = str(error).strip().partition("\n")[0]
    return textwrap.shorten(f"{type(error).__name__}: {line}", 300, placeholder=" ...").rstrip(".")


def write_onnx(module: Outputs, example: tuple[torch.Tensor, ...], path: str) -> float:
    """Writes the graph with a dynamic batch, and for tokens a dynamic length if the model allows.

    example: inputs of at least two samples. Returns the largest difference to PyTorch, see
    `difference`.
    """
    check_packages("onnx")      # `viaduct export` may use another Python than the run
    import onnx
    logging.getLogger("torch").setLevel(logging.ERROR)     # it tells which packages it did not find
    tokens = all(not t.is_floating_point() and t.dim() == 2 and t.shape[1] > 2 for t in example)
    # one ONNX file holds 2 GB
    large = sum(p.numel() for p in module.state_dict().values()) * 4 > 1_900_000_000
    reasons = []
    for axes in (["batch", "length"], ["batch"]) if tokens else (["batch"],):
        shapes = tuple({i: torch.export.Dim(name) for i, name in enumerate(axes)} for _ in example)
        try:
            torch.onnx.export(module, example, path, input_names=module.input_names,
                              output_names=module.output_names, dynamic_shapes=(shapes,),
                              dynamo=True, verbose=False, external_data=large)
            onnx.checker.check_model(path)
            session = Session(path)
            with torch.no_grad():
                gap = max(difference(session(*given), module(*given))
                          for given in (example, *(shorter(example, i) for i in range(len(axes)))))
        except Exception as e:       # every stage of the exporter raises classes of its own
            reasons.append(cause_of(e))
            continue
        if gap <= BOUND:
            return gap
        reasons.append(f"ONNX Runtime's output differs from PyTorch's by {gap:.1e} of the largest "
                       f"value, {BOUND:.0e} is allowed")
    raise ExportError(f"the model cannot be written as ONNX: {reasons[-1]}. Give an equal module "
                      "that can: run.leave(module=...). Or export without: export.to=[safetensors]")


# ---- int8 ----
JUDGED = 2048            # training samples for the gate when there is no evaluation data
CALIBRATIONS = {"mse": "Percentile", "percentile": "Percentile", "entropy": "Entropy",
                "minmax": "MinMax"}
PRODUCTS = ["Conv", "ConvTranspose", "Gemm", "MatMul"]


def ways_to_quantize(calibration: str) -> Iterator[tuple[str, Optional[str], Optional[list[str]]]]:
    """Name, calibration (None: values are quantized while the model runs) and operators, finer and
    finer."""
    first = CALIBRATIONS[calibration]
    for method in dict.fromkeys([first, "Percentile", "MinMax", "Entropy"]):
        yield f"static, {method.lower()}", method, None
    yield f"static, {first.lower()}, products only", first, PRODUCTS
    yield "dynamic", None, PRODUCTS


def quantize(source: str, out: str, samples: list[tuple[torch.Tensor, ...]],
             method: Optional[str], operators: Optional[list[str]]) -> None:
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

        def get_next(self) -> Optional[dict]:
            tensors = next(self.left, None)
            return None if tensors is None else session.feed(tensors)

    with contextlib.redirect_stdout(io.StringIO()):  # it prints each of its steps
        q.quantize_static(source, out, Reader(), quant_format=q.QuantFormat.QDQ,
                          activation_type=q.QuantType.QUInt8,
                          calibrate_method=getattr(q.CalibrationMethod, method), **common)


# ---- the script's last run ----
def read_request() -> dict[str, Any]:
    """What the stage wants."""
    path = os.environ.get("VIADUCT_EXPORT_REQUEST", "")
    if not path:
        raise ExportError("VIADUCT_PHASE is export, and VIADUCT_EXPORT_REQUEST is not set: "
                          "`viaduct export RUN` starts a script for the export")
    with open(path, encoding="utf-8") as f:
        return json.load(f)


def write_answer(request: dict[str, Any], answer: dict[str, Any]) -> None:
    """For the stage."""
    if "error" in answer:        # the run reports only the last line of the stage's output
        answer = {"error": " ".join(answer["error"].split())}
    with open(request["answer"], "w", encoding="utf-8") as f:
        json.dump(answer, f)


class NoBatches:
    """The loader of a run that is over. len(): steps of a pass, for schedules."""

    def __init__(self, steps: int, dataset: Any = None):
        self.steps, self.dataset = steps, dataset

    def __len__(self) -> int:
        return self.steps

    def __iter__(self) -> Iterator[Batch]:
        return iter(())


class Export:
    """What `viaduct.join` returns when the script runs for the export. It has the interface of a
    run; the loader yields nothing."""

    site, rank, finished = "", 0, True
    loss = grad_norm = math.nan

    def __init__(self, model: torch.nn.Module, samples: int, request: dict[str, Any],
                 ignored: frozenset[str] = frozenset()):
        """ignored: names of parameters that the run did not hold."""
        self.model, self.samples, self.request = model, samples, request
        self.ignored = ignored
        self.steps_of_pass = steps_of_pass(samples, request["batch"])
        self.step = self.steps = int(request["step"])
        self.data: Any = None
        self.batch_size, self.collate = 1, None
        sys.excepthook = self._died

    # -- as a run has them --
    @property
    def mesh(self) -> Any:
        return parallel.mesh()

    def loader(self, dataset: Any, batch_size: int = 1, collate_fn: Optional[Callable] = None,
               **_: Any) -> "NoBatches":
        """Yields nothing, and remembers the training data: int8 is calibrated on it."""
        if isinstance(dataset, torch.utils.data.DataLoader):
            collate_fn = collate_fn or dataset.collate_fn
            batch_size, dataset = dataset.batch_size or 1, dataset.dataset
        if self.data is None:
            self.data, self.batch_size, self.collate = dataset, batch_size, collate_fn
        return NoBatches(self.steps_of_pass, dataset)

    def epochs(self) -> Iterator[int]:
        """Yields nothing."""
        return iter(())

    def log(self, **_: float) -> None:
        """Does nothing."""

    def seed_turn(self) -> None:
        """Does nothing."""

    def weight(self, _: float) -> None:
        """Does nothing."""

    def clip_grad_norm_(self, _: float) -> torch.Tensor:
        """Does nothing."""
        return torch.zeros(())

    def leave(self, **how: Any) -> None:
        """Writes the files and ends the script; see `export`."""
        self.export(**how)

    def export(self, eval: Any = None, metric: Optional[Callable] = None,
               inputs: Optional[Callable[[Batch], Inputs]] = None,
               module: Optional[torch.nn.Module] = None, tokenizer: Any = None) -> None:
        """Writes what the spec's `export` section asks for, and ends the script.

        eval: a Dataset, or what yields batches: the model is measured on it, and the gate of a
            quantized model is decided on it.
        metric: (output, batch) -> [B] scores, higher is better. Default: classification.
        inputs: batch -> tuple or dict of what the model is called with. Default: (x, ..., y) -> x.
        module: goes into the ONNX file instead of the model that trained. It is a plain copy when
            the model's own code needs DTensors, or wraps the model with more steps.
        tokenizer: of a Hugging Face model; saved beside it.
        """
        try:
            answer = Work(self, eval, metric, inputs, module, tokenizer).run_all()
        except ExportError as e:
            answer = {"error": str(e)}
        except Exception as e:       # a bug of ours or in the script's functions: the log has it
            traceback.print_exc()
            answer = {"error": f"{type(e).__name__}: {e}"}
        self._answer(answer)
        raise SystemExit(1 if "error" in answer else 0)

    # -- for the stage --
    def _answer(self, answer: dict[str, Any]) -> None:
        write_answer(self.request, answer)

    def _died(self, kind: type, value: BaseException, trace: Any) -> None:
        traceback.print_exception(kind, value, trace)
        self._answer({"error": f"{describe(kind, value, trace)}. The script ran once more for the "
                      "export, where the loader yields nothing: what stands between the loop and "
                      "run.leave() must not need the loop's variables"})


class Work:
    """One export: its steps, and what they hand to each other."""

    def __init__(self, run: Any, eval_data: Any, metric: Optional[Callable],
                 inputs: Optional[Callable], module: Optional[torch.nn.Module], tokenizer: Any):
        self.run, self.request = run, run.request
        self.metric, self.tokenizer = metric, tokenizer
        self.trained = unwrap(run.model)
        parallel.make_plain(self.trained)
        self.model = self.trained if module is None else module
        self.eval = None if eval_data is None else Data(eval_data, run.batch_size, run.collate)
        self.inputs = inputs or (lambda batch: default_inputs(self.model, batch))
        self.shifted = type(self.model).__name__.endswith(("LMHeadModel", "ForCausalLM"))
        self.constants: Mapping[str, Any] = {}      # further arguments of the model
        self.answer: dict[str, Any] = {}

    # -- the model --
    def load(self, path: str) -> None:
        """The tensors go into the module that is exported if it is a copy of the trained one."""
        names = set(load_file(path)) | self.run.ignored
        copy = names == set(self.model.state_dict())
        load_checkpoint(self.model if copy else self.trained, path, self.run.ignored)

    def call(self, *tensors: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """The model in PyTorch."""
        with torch.no_grad():
            return self.outputs(*tensors)

    def folder(self, name: str) -> str:
        """A folder of the attempt; the stage publishes it."""
        path = os.path.join(self.request["dir"], name)
        os.makedirs(path, exist_ok=True)
        return path

    def training_data(self, seed: int) -> Data:
        """Batches of training samples in an order drawn by the seed; of an iterable data set as
        they come."""
        data = self.run.data
        if data is None:
            raise ExportError("the export needs samples of the training data, but the script never "
                              "called run.loader(data, ...)")
        if hasattr(data, "__getitem__") and hasattr(data, "__len__"):
            order = torch.randperm(len(data), generator=torch.Generator().manual_seed(seed))
            data = torch.utils.data.Subset(data, order.tolist())
        return Data(data, max(2, min(self.run.batch_size, 32)), self.run.collate)

    def measure(self, model: Callable, data: Iterable[Batch]) -> Scores:
        return evaluate(model, data, self.inputs, self.metric, self.shifted)

    def example(self) -> Inputs:
        """What the model is called with for one batch of the training data."""
        return self.inputs(to_cpu(next(iter(self.training_data(self.request["seed"])))))

    def wrap(self, given: Inputs) -> tuple[torch.Tensor, ...]:
        """Finds out how the model is called and what it returns; gives an example of its inputs."""
        example = values_of(given)
        self.outputs = Outputs(self.model, given, self.constants)
        try:
            self.call(*example)
        except Exception as e:       # whatever a model raises for inputs that are not its own
            raise ExportError(
                f"the model cannot be called with {self.outputs.input_names} of a batch of the "
                f"training data ({type(e).__name__}: {e}). Say how your loop calls it: "
                "run.leave(inputs=lambda batch: (batch[0].flatten(1),))") from e
        return example

    # -- the steps --
    def run_all(self) -> dict[str, Any]:
        """Writes everything; returns the answer that export/script.c reads."""
        wants, answer = self.request, {"float": {}, "eval": None, "trained": None, "gate": None}
        self.trained.cpu()
        self.model.cpu().eval()
        example = self.wrap(self.example())
        if wants["trained"] and self.eval:
            self.load(wants["trained"])
            answer["trained"] = self.measure(self.call, self.eval).summary()
        self.load(wants["checkpoint"])
        if wants["safetensors"]:
            answer["pretrained"] = self.save_pretrained()
        self.model.float()           # ONNX Runtime computes bf16 on few machines
        model: Callable = self.call
        if wants["onnx"]:
            path = os.path.join(self.folder("float"), "model.onnx")
            answer["float"] = {"difference": write_onnx(self.outputs, example, path),
                               "latency_ms": latency_ms(path, example)}
            model = Session(path)
            tensors = answer["tensors"] = model.describe()
            answer["signature"] = signature(**tensors)
        if self.eval:
            floats = self.measure(model, self.eval)
            answer["eval"] = floats.summary()
        if wants["quantize"]:
            judged = self.eval or FirstBatches(self.training_data(wants["seed"] + 1), JUDGED)
            answer.update(self.climb(path, floats if self.eval else self.measure(model, judged),
                                     judged, example))
        return answer

    def save_pretrained(self) -> bool:
        """Makes `float` a folder for from_pretrained, if this is a model of transformers."""
        if not hasattr(self.model, "save_pretrained"):
            return False
        folder = self.folder("float")
        self.model.save_pretrained(folder, max_shard_size="1000GB")   # one file
        if self.tokenizer is not None:
            self.tokenizer.save_pretrained(folder)
        return os.path.exists(os.path.join(folder, "model.safetensors"))

    def climb(self, source: str, floats: Scores, judged: Iterable[Batch],
              example: tuple[torch.Tensor, ...]) -> dict[str, Any]:
        """Quantizes in finer and finer ways until one passes the gate; keeps the best."""
        wants, path = self.request["quantize"], os.path.join(self.folder("quantized"), "model.onnx")
        samples, count = [], 0
        for batch in self.training_data(self.request["seed"]):
            samples.append(values_of(self.inputs(to_cpu(batch))))
            count += len(samples[-1][0])
            if count >= wants["images"]:
                break
        rungs: list[dict[str, Any]] = []
        for name, method, operators in ways_to_quantize(wants["calibration"]):
            try:
                quantize(source, path, samples, method, operators)
                scores = self.measure(Session(path), judged)
            except Exception as e:   # a mask of -inf has no range, say; the next way may do
                print(f"viaduct export: {name}: {type(e).__name__}: {e}", flush=True)
                continue
            gate = decide(floats, scores, self.request["max_drop"], self.request["seed"])
            rungs.append({"name": name, **scores.summary(), **gate})
            print(f"viaduct export: {name}: drop {gate['drop']:+.4f}, lower 95 % bound "
                  f"{gate['low95']:+.4f}, allowed {-gate['max_drop']:+.4f}", flush=True)
            if gate["passed"]:
                return {"gate": rungs, "quantized": {"latency_ms": latency_ms(path, example)}}
        shutil.rmtree(self.folder("quantized"))
        if not rungs:
            raise ExportError("ONNX Runtime cannot quantize this model, the lines above say why. "
                              "Export without: export.quantize=null")
        return {"gate": rungs}


def join(model: torch.nn.Module, optimizer: Any = None, samples: int = 0,
         ignore_frozen_params: bool = False, **_: Any) -> Export:
    """`viaduct.join` of the export phase."""
    request = read_request()
    ignored: frozenset[str] = frozenset()
    if ignore_frozen_params:
        groups = unwrap_optimizer(optimizer).param_groups
        tensors = {id(p) for _, p in frozen.find(unwrap(model), groups)}
        ignored = frozenset(name for name, t in unwrap(model).state_dict(keep_vars=True).items()
                            if id(t) in tensors)
    return Export(model, samples, request, ignored)
