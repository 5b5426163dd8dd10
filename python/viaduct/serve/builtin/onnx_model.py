"""An ONNX file in ONNX Runtime, on the CPU."""
from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import onnxruntime
from onnxruntime.capi import onnxruntime_pybind11_state as errors

from ..errors import ServeError
from .fields import RequestError
from .tensor_protocol import DTYPES, Arrays, Signature, Slot
from .tensor_routes import TensorModel

FLOATS = {"float": "FP32", "double": "FP64", "float16": "FP16"}     # others: in capitals
FATAL = 4       # ONNX Runtime would log each bad request


def _slot(value: Any) -> Slot:
    kind = value.type.removeprefix("tensor(").removesuffix(")")
    datatype = FLOATS.get(kind, kind.upper())
    if datatype not in DTYPES:
        raise ServeError(f"'{value.name}' has the type {value.type}, which only Triton serves")
    return Slot(value.name, datatype, tuple(n if isinstance(n, int) else -1 for n in value.shape))


def load(folder: Path, threads: int, labels: Sequence[str]) -> TensorModel:
    """threads: of one request. Several requests may run at once in the one session."""
    onnxruntime.disable_telemetry_events()
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads, options.log_severity_level = threads, FATAL
    session = onnxruntime.InferenceSession(str(folder / "model.onnx"), options,
                                           providers=["CPUExecutionProvider"])
    signature = Signature([*map(_slot, session.get_inputs())], [*map(_slot, session.get_outputs())])
    names = [slot.name for slot in signature.outputs]

    def compute(inputs: Arrays) -> Arrays:
        try:
            return dict(zip(names, session.run(names, inputs)))
        except (errors.InvalidArgument, errors.Fail, errors.RuntimeException) as why:
            status = 500 if "Failed to allocate" in str(why) else 400
            raise RequestError(f"the model cannot compute this input; its card states the sizes "
                               f"that it takes. {str(why):.600}", status) from None

    return TensorModel("onnxruntime_onnx", signature, compute, labels)
