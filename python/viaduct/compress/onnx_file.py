"""The float ONNX file of a model: writing, running and describing it."""
from __future__ import annotations

import json
import logging
import math
import tempfile
import textwrap
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch

from . import memory, onnx_parts, speed
from .batches import Outputs, Tensors
from .needs import ExportError, check_packages

BOUND = 1e-4             # of ONNX Runtime's output to PyTorch's, as a share of the largest value
OPSET, IR_VERSION = 18, 8       # the oldest that the exporter writes; ONNX Runtime 1.14 reads them
ONE_FILE_BYTES = 1_900_000_000  # protobuf ends at 2 GB; larger weights go into model.onnx.data
PIECE = 1 << 20


class Session:
    """An ONNX file in ONNX Runtime on this machine's CPU; called as the model is, with tensors."""

    def __init__(self, path: str, threads: int = 0):
        import onnxruntime
        onnxruntime.disable_telemetry_events()      # if the script has imported it before us
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = threads
        options.log_severity_level = 3
        options.enable_cpu_mem_arena = threads == 1     # else it keeps the largest batch's memory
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

    def __call__(self, *tensors: torch.Tensor) -> Tensors:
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


def latency_ms(path: str, example: Tensors) -> dict[str, float]:
    """Milliseconds of one sample on one thread, median and 99th percentile."""
    session = Session(path, threads=1)
    feed = session.feed(t[:1] for t in example)
    return speed.latency_ms(lambda: session.session.run(None, feed))


def difference(got: Tensors, want: Tensors) -> float:
    """Largest difference of two models' outputs, as a share of the largest output (at least 1)."""
    worst = 0.0
    for a, b in zip(got, want):
        if a.shape != b.shape:
            return math.inf
        if a.numel():
            # In pieces: the logits of a batch, with 64 bits, can be larger than the model.
            pieces = zip(a.reshape(-1).split(PIECE), b.reshape(-1).split(PIECE))
            apart, largest = torch.tensor([((x.double() - y.double()).abs().max(),
                                            y.double().abs().max()) for x, y in pieces]).amax(0)
            gap = float(apart) / max(1.0, float(largest))
            worst = max(worst, math.inf if math.isnan(gap) else gap)
    return worst


def shorter(example: Tensors, axis: int) -> Tensors:
    """The same inputs with less of one axis."""
    return tuple(t.narrow(axis, 0, max(1, t.shape[axis] // 2)) if t.dim() > axis else t
                 for t in example)


def cause_of(error: BaseException) -> str:
    """The first line of the innermost error. The outer ones only name the exporter's stage."""
    while error.__cause__:
        error = error.__cause__
    line = str(error).strip().partition("\n")[0]
    return textwrap.shorten(f"{type(error).__name__}: {line}", 300, placeholder=" ...").rstrip(".")


def _export(module: Outputs, example: Tensors, shapes: Any, path: str, size_bytes: int) -> None:
    program: Any = torch.onnx.export(module, example, input_names=module.input_names,
                                     output_names=module.output_names, dynamic_shapes=(shapes,),
                                     dynamo=True, verbose=False, opset_version=OPSET)
    program.model.ir_version = IR_VERSION
    if not memory.LARGE_BYTES < size_bytes <= ONE_FILE_BYTES:
        program.save(path, external_data=size_bytes > ONE_FILE_BYTES)
        return
    # One file takes two copies of the weights to write, so the exporter's must go first.
    with tempfile.TemporaryDirectory(dir=Path(path).parent) as folder:
        program.save(f"{folder}/model.onnx", external_data=True)
        del program
        onnx_parts.join_files(Path(folder, "model.onnx"), Path(path))


def write_onnx(module: Outputs, example: Tensors, path: str, bound: float = BOUND) -> float:
    """Writes the graph with a dynamic batch, and for tokens a dynamic length if the model allows.

    example: inputs of at least two samples. Returns the largest difference to PyTorch, see
    `difference`.
    """
    check_packages("onnx")      # `viaduct export` may use another Python than the run
    import onnx
    logging.getLogger("torch").setLevel(logging.ERROR)     # it tells which packages it did not find
    tokens = all(not t.is_floating_point() and t.dim() == 2 and t.shape[1] > 2 for t in example)
    size_bytes = sum(p.numel() for p in module.state_dict().values()) * 4
    reasons = []
    for axes in (["batch", "length"], ["batch"]) if tokens else (["batch"],):
        shapes = tuple({i: torch.export.Dim(name) for i, name in enumerate(axes)} for _ in example)
        try:
            _export(module, example, shapes, path, size_bytes)
            memory.release_memory()
            onnx.checker.check_model(path)
            memory.release_memory()
            session = Session(path)
            with torch.no_grad():
                gap = max(difference(session(*given), module(*given))
                          for given in (example, *(shorter(example, i) for i in range(len(axes)))))
            del session
        except OSError:     # a full disk is not the model's fault
            raise
        except Exception as e:       # every stage of the exporter raises classes of its own
            reasons.append(cause_of(e))
            continue
        if gap <= bound:
            return gap
        reasons.append(f"ONNX Runtime's output differs from PyTorch's by {gap:.1e} of the largest "
                       f"value, {BOUND:.0e} is allowed")
    raise ExportError(f"the model cannot be written as ONNX: {reasons[-1]}. Give an equal module "
                      "that can: run.leave(module=...). Or export without: export.to=[safetensors]")
