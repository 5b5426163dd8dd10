"""Hands a large ONNX file to a quantizer in parts, because it copies what it gets several times.

A part is a model of its own, with some nodes and their weights. This suits quantizers that look at
one node at a time, and need no calibration.
"""
from __future__ import annotations

import functools
import math
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from .memory import release_memory
from .progress import counted, end_with_parent

PART_BYTES = 128 << 20
SCOPES = "pkg.torch.onnx.name_scopes"       # the modules of a node, for export.quantize.skip
PRODUCTS = ["Conv", "ConvTranspose", "Gemm", "MatMul"]
_JOIN = ("import sys; source, path, *sys.path[:] = sys.argv[1:]; import onnx;"
         "onnx.save(onnx.load(source), path)")


def save(model: Any, path: Path, external: bool) -> None:
    """external: with the weights in a second file."""
    import onnx
    data = Path(f"{path}.data")
    data.unlink(missing_ok=True)        # onnx appends
    onnx.save(model, path, save_as_external_data=external, location=data.name)


def join_files(source: Path, path: Path) -> None:
    """Writes a model whose weights are in a second file as one file.

    protobuf's native encoder takes up to five copies of the weights for that, and its Python
    encoder two. A process chooses between them when it starts.
    """
    release_memory()
    done = subprocess.run(
        [sys.executable, "-c", _JOIN, str(source), str(path), *map(str, sys.path)],
        env={**os.environ, "PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": "python"}, check=False,
        stdin=subprocess.DEVNULL, capture_output=True, text=True, preexec_fn=end_with_parent())
    if done.returncode != 0:        # the disk or the memory is full
        cause = "".join(done.stderr.splitlines()[-1:]) or f"exit code {done.returncode}"
        raise OSError(f"cannot write {path}: {cause}")


def _inputs_of(nodes: Iterable[Any]) -> Iterator[str]:
    """Also those that the branches of an If or the body of a Loop read."""
    for node in nodes:
        yield from filter(None, node.input)
        for attribute in node.attribute:
            for graph in (attribute.g, *attribute.graphs):
                yield from _inputs_of(graph.node)
                yield from (value.name for value in graph.output)


def _plan(graph: Any) -> list[list[int]]:
    """The numbers of each part's nodes. Those that read one weight stay together."""
    sizes = {each.name: 4 * math.prod(each.dims) for each in graph.initializer
             if len(each.dims) > 1}
    weight_of = {name: name for name in sizes}
    readers: dict[str, list[int]] = {}
    for number, node in enumerate(graph.node):
        weights = [weight_of[name] for name in node.input if name in weight_of]
        if weights and node.op_type in (*PRODUCTS, "Gather", "Transpose"):
            readers.setdefault(weights[0], []).append(number)
            if node.op_type == "Transpose":
                weight_of[node.output[0]] = weights[0]
    parts: list[list[int]] = []
    room = 0
    for weight, numbers in readers.items():
        if not parts or sizes[weight] > room:
            parts.append([])
            room = PART_BYTES
        parts[-1] += numbers
        room -= sizes[weight]
    return [sorted(part) for part in parts]


def _cut(model: Any, numbers: list[int], folder: Path) -> Any:
    """folder: has the weights of `model`."""
    import onnx
    graph = model.graph
    nodes = [graph.node[number] for number in numbers]
    read, made = set(_inputs_of(nodes)), {name for node in nodes for name in node.output}
    others = set(_inputs_of(node for number, node in enumerate(graph.node)
                            if number not in numbers)) | {value.name for value in graph.output}
    weights = [each for each in graph.initializer if each.name in read]
    types = {value.name: value for value in (*graph.value_info, *graph.input, *graph.output)}
    part = onnx.helper.make_model(
        onnx.helper.make_graph(
            nodes, graph.name,
            [types[name] for name in sorted(read - made - {each.name for each in weights})],
            [types[name] for name in sorted(made & others)], weights),
        opset_imports=model.opset_import, ir_version=model.ir_version)
    onnx.load_external_data_for_model(part, str(folder))
    return part


def _add(whole: Any, part: Any, prefix: str) -> None:
    """prefix: for the names inside the part, because another one may have the same."""
    ends = {value.name for value in (*part.graph.input, *part.graph.output)}
    for each in (*part.graph.initializer, *part.graph.node):
        each.name = each.name if not each.name or each.name in ends else prefix + each.name
    for node in part.graph.node:
        for names in (node.input, node.output):
            names[:] = [name if not name or name in ends else prefix + name for name in names]
    whole.graph.initializer.extend(part.graph.initializer)
    whole.graph.node.extend(part.graph.node)
    whole.ir_version = max(whole.ir_version, part.ir_version)
    versions = {each.domain: each for each in whole.opset_import}
    for each in part.opset_import:
        if each.domain in versions:
            versions[each.domain].version = max(versions[each.domain].version, each.version)
        else:
            whole.opset_import.append(each)


def quantize(source: Path, write: Callable[[Callable[[], Any], Path], None]) -> Any:
    """source: has its weights in a second file. write: gets a model, and saves it quantized."""
    import onnx
    from onnxruntime.quantization.onnx_model import ONNXModel
    model = onnx.load(source, load_external_data=False)
    parts, whole = _plan(model.graph), onnx.ModelProto()
    taken = {number for part in parts for number in part}
    rest = [node for number, node in enumerate(model.graph.node) if number not in taken]
    read = set(_inputs_of(rest)) | {value.name for value in model.graph.output}
    whole.CopyFrom(model)
    for field in ("node", "initializer", "value_info"):
        whole.graph.ClearField(field)
    whole.graph.node.extend(rest)
    whole.graph.initializer.extend(each for each in model.graph.initializer if each.name in read)
    for number, part in enumerate(counted(parts, "quantizing", len(parts), "parts")):
        with tempfile.TemporaryDirectory() as folder:
            write(functools.partial(_cut, model, part, source.parent), Path(folder, "model.onnx"))
            release_memory()
            _add(whole, onnx.load(Path(folder, "model.onnx")), f"part{number}.")
    onnx.load_external_data_for_model(whole, str(source.parent))
    made = {name for node in whole.graph.node for name in node.output}
    whole.graph.value_info.extend(each for each in model.graph.value_info if each.name in made)
    ONNXModel(whole).topological_sort()
    return whole
