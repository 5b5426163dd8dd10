"""The float ONNX file of a model: writing, running and describing it."""
from __future__ import annotations

import json
import logging
import math
import tempfile
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from . import memory, onnx_guard, onnx_parts, sizes, speed
from .batches import Outputs, Tensors
from .needs import ExportError, check_packages
from .probes import Probes
from .sizes import BATCH, LENGTH, Condition, Range, Shape

BOUND = 1e-4             # of ONNX Runtime's output to PyTorch's, as a share of the largest value
SAMPLE_BOUND = 1e-3      # at sizes that meet the trace's conditions; long sums round more
OPSET, IR_VERSION = 18, 8       # the oldest that the exporter writes; ONNX Runtime 1.14 reads them
ONE_FILE_BYTES = 1_900_000_000  # protobuf ends at 2 GB; larger weights go into model.onnx.data
PIECE = 1 << 20
TRITON_BATCH = 64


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
        self.ranges = onnx_guard.ranges_in(self.session.get_modelmeta().custom_metadata_map)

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
        for shape in (each.shape for each in tensors):
            if not all(accepted.has(size) for accepted, size in zip(self.ranges.values(), shape)):
                raise ExportError(
                    f"the ONNX file is known to be right only for {sizes.describe(self.ranges)}, "
                    f"and the data has an input of {list(shape)}. A file has one path through "
                    "forward: replace an `if` or a loop on a size by operations on tensors, or "
                    "evaluate on such sizes")
        return tuple(torch.from_numpy(v) for v in self.session.run(None, self.feed(tensors)))


TRITON = {"float32": "FP32", "float64": "FP64", "float16": "FP16"}     # others: in capitals


def signature(inputs: list[dict[str, Any]], outputs: list[dict[str, Any]],
              ranges: Mapping[str, Range] | None = None) -> str:
    """The lines of Triton's config.pbtxt on batch, inputs and outputs.

    Triton puts requests together when the batch is the first dimension of every tensor.
    """
    least, most, step, _ = (ranges or {}).get(BATCH, Range(1, None, 1, 1))
    batched = least == step == 1 and all(v["shape"][:1] == [-1] for v in inputs + outputs)
    lines = [f"max_batch_size: {min(most or TRITON_BATCH, TRITON_BATCH) if batched else 0}"]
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
    batch = session.ranges[BATCH].least if session.ranges else 1
    feed = session.feed(t[:batch] for t in example)
    times = speed.latency_ms(lambda: session.session.run(None, feed))
    return {name: ms / batch for name, ms in times.items()}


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


def cause_of(error: BaseException) -> str:
    """The first line of the innermost error. The outer ones only name the exporter's stage."""
    while error.__cause__:
        error = error.__cause__
    line = str(error).strip().partition("\n")[0]
    return textwrap.shorten(f"{type(error).__name__}: {line}", 300, placeholder=" ...").rstrip(".")


def _drop_notes(model: Any) -> None:
    """The exporter's notes hold the user's paths and source lines, and outweigh a small model."""
    from onnxscript import ir
    for graph in model.graph, *model.functions.values():
        nodes = list(ir.traversal.RecursiveGraphIterator(graph))
        values = [value for node in nodes for value in (*node.inputs, *node.outputs) if value]
        for part in graph, *nodes, *values:
            for key in part.metadata_props.keys() - {onnx_parts.SCOPES}:
                del part.metadata_props[key]


def _export(module: Outputs, example: Tensors, axes: Sequence[str], path: Path,
            external: bool) -> list[Condition]:
    shapes = tuple({i: torch.export.Dim(name) for i, name in enumerate(axes)} for _ in example)
    program: Any = torch.onnx.export(module, example, input_names=module.input_names,
                                     output_names=module.output_names, dynamic_shapes=(shapes,),
                                     dynamo=True, verbose=False, opset_version=OPSET)
    program.model.ir_version = IR_VERSION
    _drop_notes(program.model)
    program.save(path, external_data=external)
    return sizes.conditions_of(program.exported_program, axes)


def latency_as_onnx(module: Outputs, example: Tensors, scratch: Path) -> dict[str, float]:
    """`latency_ms` of a model whose file nobody needs."""
    with tempfile.TemporaryDirectory(dir=scratch) as folder:
        _export(module, example, [BATCH], Path(folder, "model.onnx"), external=True)
        return latency_ms(f"{folder}/model.onnx", example)


def probes_of(module: Outputs, example: Tensors, axes: Sequence[str]) -> Probes:
    with torch.no_grad():
        return Probes(example, module.input_names, axes,
                      sum(each.numel() for each in module.parameters()), module(*example))


def _right_sizes(session: Session, module: Outputs, probes: Probes, conditions: list[Condition],
                 bound: float) -> dict[str, Range]:
    batch = probes.shape[BATCH]
    batches = Range(batch, batch, 1, batch)

    def agrees(shape: Shape, is_sample: bool) -> bool:
        if is_sample and bound > BOUND:     # a trial, whose file is thrown away
            return True
        given = probes.inputs(shape, batches)
        try:
            with torch.no_grad():       # a model that squeezes its output has no batch of 1
                want, got = ([each.squeeze() for each in f(*given)] for f in (module, session))
        except Exception:       # one of the two does not take this size
            return False
        return difference(tuple(got), tuple(want)) <= max(bound, SAMPLE_BOUND * is_sample)

    if LENGTH in probes.shape and agrees({BATCH: 1}, False):
        batches = Range(1, 1, 1, 1)
    return sizes.Search(probes.shape, conditions, agrees, probes.cost,
                        probes.longest(batches)).ranges()


def _write(module: Outputs, example: Tensors, axes: Sequence[str], path: Path, external: bool,
           bound: float) -> float:
    import onnx
    conditions = _export(module, example, axes, path, external)
    memory.release_memory()
    session = Session(str(path))
    with torch.no_grad():
        gap = difference(session(*example), module(*example))
    if gap > bound:
        raise ExportError(f"ONNX Runtime's output differs from PyTorch's by {gap:.1e} of the "
                          f"largest value, {BOUND:.0e} is allowed")
    ranges = _right_sizes(session, module, probes_of(module, example, axes), conditions, bound)
    del session
    if ranges[BATCH].least == ranges[BATCH].most:
        raise ExportError(f"its file is right only for a batch of {ranges[BATCH]}; in forward, "
                          "write x.size(0) instead of len(x), and no loop over the batch")
    model = onnx.load(path, load_external_data=False)
    onnx_guard.add(model, ranges)
    onnx.save(model, path)
    del model
    memory.release_memory()
    onnx.checker.check_model(path)
    return gap


def write_onnx(module: Outputs, example: Tensors, path: str, bound: float = BOUND) -> float:
    """Writes the graph for those batches, and for tokens those lengths, at which it is right.

    example: inputs of at least two samples. Returns the largest difference to PyTorch for it, see
    `difference`.
    """
    check_packages("onnx")      # `viaduct export` may use another Python than the run
    logging.getLogger("torch").setLevel(logging.ERROR)     # it tells which packages it did not find
    tokens = all(not t.is_floating_point() and t.dim() == 2 and t.shape[1] > 2 for t in example)
    size_bytes = sum(p.numel() for p in module.state_dict().values()) * 4
    for axes in (sizes.AXES, [BATCH]) if tokens else ([BATCH],):
        try:
            if not memory.LARGE_BYTES < size_bytes <= ONE_FILE_BYTES:
                return _write(module, example, axes, Path(path), size_bytes > ONE_FILE_BYTES, bound)
            # One file takes two copies of the weights to write, so the exporter's must go first.
            with tempfile.TemporaryDirectory(dir=Path(path).parent) as folder:
                gap = _write(module, example, axes, Path(folder, "model.onnx"), True, bound)
                onnx_parts.join_files(Path(folder, "model.onnx"), Path(path))
            return gap
        except OSError:     # a full disk is not the model's fault
            raise
        except Exception as e:       # every stage of the exporter raises classes of its own
            reason = str(e) if isinstance(e, ExportError) else cause_of(e)
    raise ExportError(f"the model cannot be written as ONNX: {reason}. Give an equal module "
                      "that can: run.export(module=...). Or export without: "
                      "export.to=[safetensors]")
