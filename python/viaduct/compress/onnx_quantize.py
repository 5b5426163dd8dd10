"""Ways to quantize an ONNX file with ONNX Runtime's quantizers."""
from __future__ import annotations

import ast
import contextlib
import functools
import io
import itertools
import logging
import os
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from . import memory, onnx_parts
from .batches import Tensors
from .layers import Layers
from .needs import ExportError
from .onnx_parts import PRODUCTS, SCOPES
from .progress import counted, say
from .search import Way

CALIBRATIONS = {"percentile": "Percentile", "minmax": "MinMax", "entropy": "Entropy"}
INTEGER_NODES = {"DequantizeLinear", "MatMulInteger", "ConvInteger", "MatMulNBits",
                 "GatherBlockQuantized"}
BLOCK = 32      # weights that share a scale


def _names_of(node: Any, weights: set[str]) -> list[str]:
    """The modules that a node came from. A fused node tells only by the names of its weights."""
    scopes = next((entry.value for entry in node.metadata_props
                   if entry.key == SCOPES), "[]")
    names = ast.literal_eval(scopes)[:-1] + [n.rpartition(".")[0] for n in node.input
                                             if n in weights]
    return [name[len("model."):] for name in names if name.startswith("model.")]    # of Outputs


def _untie(model: Any) -> None:
    """A head that shares the embedding reads it through Transpose, which no quantizer follows."""
    from onnx import numpy_helper
    weights = {tensor.name: tensor for tensor in model.graph.initializer if len(tensor.dims) == 2}
    for node in list(model.graph.node):
        if node.op_type == "Transpose" and node.input[0] in weights:
            order = list(node.attribute[0].ints) if node.attribute else [1, 0]
            array = numpy_helper.to_array(weights[node.input[0]]).transpose(order)
            model.graph.initializer.append(numpy_helper.from_array(array, node.output[0]))
            model.graph.node.remove(node)


def _prepared(model: Any, untie: bool) -> Any:
    if untie:
        _untie(model)
    # The quantizer transposes the weights of a Gemm, and would trip over their old shapes.
    weights = {tensor.name for tensor in model.graph.initializer}
    for value in [value for value in model.graph.value_info if value.name in weights]:
        model.graph.value_info.remove(value)
    return model


@contextlib.contextmanager
def _quietly(scratch: Path) -> Iterator[None]:
    """The quantizer prints each step, and copies the model into the folder for temporary files."""
    level, folder = logging.root.manager.disable, tempfile.tempdir
    logging.disable(logging.WARNING)
    tempfile.tempdir = str(scratch)
    try:
        with contextlib.redirect_stdout(io.StringIO()):
            yield
    finally:
        logging.disable(level)
        tempfile.tempdir = folder


class _Reader:
    """Hands over one batch per call of the calibrator, which keeps all values of a call."""

    def __init__(self, names: list[str], samples: Callable[[], Iterator[Tensors]]) -> None:
        self._names, self._count = names, sum(1 for _ in samples())
        self._all = counted(samples(), "calibrating", self._count)
        self._next: Iterator[Tensors] = self._all

    def __len__(self) -> int:
        return self._count

    def set_range(self, start_index: int, end_index: int) -> None:
        self._next = itertools.islice(self._all, end_index - start_index)

    def get_next(self) -> dict[str, Any] | None:
        tensors = next(self._next, None)
        return None if tensors is None else {
            name: (t.float() if t.is_floating_point() else t).numpy()
            for name, t in zip(self._names, tensors)}


class Quantizer:
    """samples: gives the batches for calibration, which are small enough to keep their values.
    check_calibrated: raises if such a file is wrong for inputs of other sizes."""

    def __init__(self, source: Path, samples: Callable[[], Iterator[Tensors]],
                 layers: Layers, check_calibrated: Callable[[Path], None] = lambda _: None) -> None:
        import onnx
        self._source, self._samples, self._check_calibrated = source, samples, check_calibrated
        self._two_files = os.path.exists(f"{source}.data")
        self._large = self._two_files or source.stat().st_size > memory.LARGE_BYTES
        graph = onnx.load(source, load_external_data=False).graph
        weights = {tensor.name for tensor in graph.initializer}
        matrices = {tensor.name for tensor in graph.initializer if len(tensor.dims) == 2}
        names = {node.name: _names_of(node, weights) for node in graph.node}
        layers.check({name for each in names.values() for name in each})
        self._floats = [node for node, each in names.items() if layers.stays_float(each)]
        self._inputs = [value.name for value in graph.input]
        self._embeds = any(n.op_type == "Gather" and n.input[0] in matrices for n in graph.node)
        kinds = [node.op_type for node in graph.node]
        self._convolves = kinds.count("Conv") > kinds.count("MatMul")

    def ways(self, scheme: str, bits: int, calibration: str) -> Iterator[Way]:
        if scheme == "static":
            yield from self._static_ways(calibration)
            yield from self._dynamic_ways()
        elif scheme == "dynamic":
            yield from self._dynamic_ways()
        elif scheme == "weight-only" or bits == 4:
            yield from self._weight_ways(bits or 8)
        else:       # as ONNX Runtime advises: static for convolutions, dynamic for transformers
            yield from self._static_ways(calibration) if self._convolves else self._dynamic_ways()
            yield from self._weight_ways(4) if not bits else ()
            yield from self._dynamic_ways() if self._convolves else ()
            yield from self._weight_ways(8)
            yield from () if self._convolves else self._static_ways(calibration)

    def _way(self, method: str, bits: int, write: Callable[..., None], *more: Any) -> Way:
        return Way(method, bits, functools.partial(self._write, write, more))

    def _static_ways(self, calibration: str) -> Iterator[Way]:
        if calibration not in CALIBRATIONS:
            say(f"ONNX Runtime has no calibration {calibration}; static begins with percentile")
            calibration = "percentile"
        for name in dict.fromkeys([calibration, *CALIBRATIONS]):
            yield self._way(f"static, {name}", 8, self._static, name, None)
        yield self._way(f"static, {calibration}, products only", 8, self._static, calibration,
                        PRODUCTS)

    def _dynamic_ways(self) -> Iterator[Way]:
        if self._embeds:
            yield self._way("dynamic, with embeddings", 8, self._dynamic, [*PRODUCTS, "Gather"])
        yield self._way("dynamic", 8, self._dynamic, PRODUCTS)

    def _weight_ways(self, bits: int) -> Iterator[Way]:
        if self._embeds and bits == 4:      # ONNX Runtime has no such embeddings of 8 bits
            yield self._way("weight-only int4, with embeddings", 4, self._weights, 4,
                            ("MatMul", "Gather"))
        yield self._way(f"weight-only int{bits}", bits, self._weights, bits, ("MatMul",))

    def _write(self, write: Callable[..., None], more: tuple[Any, ...], folder: Path) -> None:
        import onnx
        out = folder / "model.onnx"
        with _quietly(folder.parent):
            write(out, *more)
        nodes = onnx.load(out, load_external_data=False).graph.node
        if not any(node.op_type in INTEGER_NODES for node in nodes):
            raise ExportError("this way leaves each layer in float")
        if write == self._static:
            del nodes
            self._check_calibrated(out)

    def _options(self, operators: list[str] | None) -> dict[str, Any]:
        """Weights have 7 bits: CPUs without VNNI add products in 16 bits, where 8 overflow."""
        from onnxruntime import quantization
        return {"per_channel": True, "reduce_range": True, "op_types_to_quantize": operators,
                "weight_type": quantization.QuantType.QInt8, "nodes_to_exclude": self._excluded()}

    def _excluded(self) -> list[str]:
        """With the names that ONNX Runtime gives to the two halves of a Gemm."""
        return [name + end for name in self._floats for end in ("", "_MatMul", "_Add")]

    @contextlib.contextmanager
    def _with_weights_apart(self) -> Iterator[Path]:
        """The source in a form whose weights are read and written one at a time."""
        import onnx
        if self._two_files:
            yield self._source
            return
        with tempfile.TemporaryDirectory() as folder:
            onnx_parts.save(onnx.load(self._source), Path(folder, "model.onnx"), external=True)
            memory.release_memory()
            yield Path(folder, "model.onnx")

    def _static(self, out: Path, calibration: str, operators: list[str] | None) -> None:
        from onnxruntime import quantization as q

        def write(source: Path, to: Path) -> None:
            q.quantize_static(
                str(source), str(to), _Reader(self._inputs, self._samples),
                quant_format=q.QuantFormat.QDQ, activation_type=q.QuantType.QUInt8,
                calibrate_method=getattr(q.CalibrationMethod, CALIBRATIONS[calibration]),
                extra_options={"CalibStridedMinMax": 1}, use_external_data_format=self._large,
                **self._options(operators))

        if self._two_files or not self._large:
            write(self._source, out)
            return
        with self._with_weights_apart() as source:
            write(source, source.with_name("quantized.onnx"))
            onnx_parts.join_files(source.with_name("quantized.onnx"), out)

    def _node_by_node(self, out: Path, write: Callable[[Callable[[], Any], Path], None]) -> None:
        import onnx
        if not self._large:
            write(functools.partial(onnx.load, self._source), out)
            return
        with self._with_weights_apart() as source:
            onnx_parts.save(onnx_parts.quantize(source, write), out, self._two_files)

    def _dynamic(self, out: Path, operators: list[str]) -> None:
        from onnxruntime import quantization

        def write(load: Callable[[], Any], to: Path) -> None:
            with tempfile.TemporaryDirectory() as folder:       # a path saves it a copy
                path = Path(folder, "model.onnx")
                onnx_parts.save(_prepared(load(), "Gather" in operators), path, self._large)
                quantization.quantize_dynamic(path, to, use_external_data_format=self._large,
                                              **self._options(operators))

        self._node_by_node(out, write)

    def _weights(self, out: Path, bits: int, operators: tuple[str, ...]) -> None:
        from onnxruntime.quantization.matmul_nbits_quantizer import MatMulNBitsQuantizer

        def write(load: Callable[[], Any], to: Path) -> None:
            quantizer = MatMulNBitsQuantizer(_prepared(load(), "Gather" in operators), bits=bits,
                                             block_size=BLOCK, nodes_to_exclude=self._excluded(),
                                             op_types_to_quantize=operators)
            quantizer.model.replace_gemm_with_matmul()
            quantizer.process()
            quantizer.model.save_model_to_file(str(to), self._large)

        self._node_by_node(out, write)
