"""The Open Inference Protocol, with Triton's extensions for binary data and classes. No I/O."""
from __future__ import annotations

import array
import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy
import orjson

from .fields import RequestError, checked, number, only, optional
from .number_lists import parse_request

MOST_SAMPLES = 64       # of one request, as in Triton's configuration
MOST_DIMENSIONS = 16
DTYPES = {name: numpy.dtype(code) for name, code in {
    "BOOL": "?", "UINT8": "u1", "UINT16": "u2", "UINT32": "u4", "UINT64": "u8", "INT8": "i1",
    "INT16": "i2", "INT32": "i4", "INT64": "i8", "FP16": "f2", "FP32": "f4", "FP64": "f8"}.items()}
DATATYPES = {dtype: name for name, dtype in DTYPES.items()}
Arrays = dict[str, numpy.ndarray]


class Slot(NamedTuple):
    """An input or output. In its shape, -1 stands for any size."""

    name: str
    datatype: str
    shape: tuple[int, ...]
    optional: bool = False


@dataclass(frozen=True)
class Signature:
    """is_exact: the shapes and the list of outputs are certain, and not only usual."""

    inputs: Sequence[Slot]
    outputs: Sequence[Slot]
    is_exact: bool = True

    @property
    def is_batched(self) -> bool:
        return all(slot.shape[:1] == (-1,) for slot in (*self.inputs, *self.outputs))

    def outer_shape(self, shape: Sequence[int]) -> list[int]:
        """Triton gives a scalar per sample a dimension of its own, and its clients expect that."""
        return [*shape, 1] if len(shape) == int(self.is_batched) else [*shape]

    def described(self) -> dict[str, Any]:
        return {key: [{"name": slot.name, "datatype": slot.datatype,
                       "shape": self.outer_shape(slot.shape),
                       **({"optional": True} if slot.optional else {})} for slot in slots]
                for key, slots in (("inputs", self.inputs), ("outputs", self.outputs))}


class Wish(NamedTuple):
    """classes: the number of best classes to name, or 0 for the scores themselves."""

    is_binary: bool
    classes: int = 0


@dataclass(frozen=True)
class Request:
    """Without wishes, the client gets all outputs."""

    inputs: Arrays
    wishes: Mapping[str, Wish]
    is_binary: bool
    id: str | None


def _flat(values: Any, dtype: numpy.dtype, shape: list[int], name: str) -> numpy.ndarray:
    """The module array takes only numbers. numpy would turn null into NaN, and cut 1.5 to 1."""
    row_counts = {math.prod(shape[:depth]) for depth in range(len(shape) + 1)}
    unlike = RequestError(f"the nested lists of input '{name}' do not have its shape")
    if isinstance(values, numpy.ndarray):
        if any(math.prod(values.shape[:depth]) not in row_counts
               for depth in range(1, values.ndim)):
            raise unlike
        return values.ravel()
    checked(values, list, f"the data of input '{name}'")
    while values and type(values[0]) is list:
        if len(values) not in row_counts or len(set(map(len, values))) > 1:
            raise unlike
        values = list(itertools.chain.from_iterable(values))
    code = {"f": "d", "b": "B"}.get(dtype.kind, dtype.char)
    return numpy.frombuffer(array.array(code, values), code)


def _from_json(values: Any, dtype: numpy.dtype, shape: list[int], name: str) -> numpy.ndarray:
    try:
        with numpy.errstate(over="raise"):
            return _flat(values, dtype, shape, name).astype(dtype)
    except (TypeError, OverflowError, FloatingPointError):
        raise RequestError(f"the data of input '{name}' must be numbers that fit "
                           f"{DATATYPES[dtype]}") from None


def _shape(told: Any, slot: Slot, signature: Signature) -> list[int]:
    shape = checked(told, list, f"the shape of input '{slot.name}'")
    if len(shape) > MOST_DIMENSIONS or not all(type(n) is int and n > 0 for n in shape):
        raise RequestError(f"the shape of input '{slot.name}' must be a list of sizes above 0")
    if signature.is_batched and shape and shape[0] > MOST_SAMPLES:
        raise RequestError(f"input '{slot.name}' has {shape[0]} samples; send at most "
                           f"{MOST_SAMPLES} per request")
    if not signature.is_exact:
        return shape
    for wanted in slot.shape, signature.outer_shape(slot.shape):
        if len(shape) == len(wanted) and all(size in (n, -1) for n, size in zip(shape, wanted)):
            return shape[:len(slot.shape)]
    raise RequestError(f"input '{slot.name}' has the shape {shape}, but the model takes "
                       f"{list(slot.shape)}, where -1 is any size")


def _input(entry: dict[str, Any], slot: Slot, signature: Signature,
           rest: memoryview) -> tuple[numpy.ndarray, memoryview]:
    """rest: the binary data that earlier inputs have left."""
    name, wanted = slot.name, DTYPES[slot.datatype]
    dtype = DTYPES.get(optional(entry, "datatype", str))
    if dtype is None or not (numpy.can_cast(dtype, wanted) or dtype.kind == wanted.kind == "f"):
        raise RequestError(f"input '{name}' must have the datatype {slot.datatype}")
    shape = _shape(entry.get("shape"), slot, signature)
    parameters, count = optional(entry, "parameters", dict, {}), math.prod(shape)
    only(parameters, ["binary_data_size"])
    size_bytes = optional(parameters, "binary_data_size", int)
    if size_bytes is None:
        values = _from_json(entry.get("data"), dtype, shape, name)
        if values.size != count:
            raise RequestError(f"input '{name}' has {values.size} values, but its shape has "
                               f"{count}")
    elif size_bytes != count * dtype.itemsize or size_bytes > len(rest):
        raise RequestError(f"the shape of input '{name}' needs {count * dtype.itemsize} bytes, but "
                           f"binary_data_size is {size_bytes}, and {len(rest)} bytes follow")
    else:
        raw = numpy.frombuffer(rest[:size_bytes], "u1" if dtype.kind == "b" else dtype)
        values, rest = raw.astype(dtype, copy=False), rest[size_bytes:]
    try:
        with numpy.errstate(over="raise"):
            return values.astype(wanted).reshape(shape), rest   # the copy is aligned and writable
    except FloatingPointError:
        raise RequestError(f"the data of input '{name}' must be numbers that fit "
                           f"{slot.datatype}") from None


def _named(fields: Mapping[str, Any], key: str) -> dict[str, dict[str, Any]]:
    entries = [checked(each, dict, f"each of '{key}'") for each in optional(fields, key, list, [])]
    named = {checked(entry.get("name"), str, f"each name in '{key}'"): entry for entry in entries}
    if len(named) < len(entries):
        raise RequestError(f"'{key}' has a name twice")
    return named


def _wish(entry: dict[str, Any], is_binary: bool) -> Wish:
    parameters = optional(entry, "parameters", dict, {})
    only(parameters, ["binary_data", "classification"])
    return Wish(optional(parameters, "binary_data", bool, is_binary),
                number(parameters, "classification", int, 0, 1 << 31) or 0)


def decode(body: bytes, header_length: str | None, signature: Signature) -> Request:
    """header_length: the bytes of JSON at the start of the body, if binary data follows."""
    length = str(len(body)) if header_length is None else header_length
    if not (length.isdecimal() and len(length) < 20 and int(length) <= len(body)):
        raise RequestError("Inference-Header-Content-Length must be the size of the JSON in bytes")
    fields, rest = parse_request(body, int(length)), memoryview(body)[int(length):]
    slots, entries = {slot.name: slot for slot in signature.inputs}, _named(fields, "inputs")
    needed = [slot.name for slot in signature.inputs if not slot.optional]
    if not set(needed) <= entries.keys() <= slots.keys():
        others = [name for name in slots if name not in needed]
        raise RequestError(f"the request has the inputs {str(list(entries)):.200}, but the model "
                           f"takes {needed}" + (f", and optionally {others}" if others else ""))
    inputs = {}
    for name, entry in entries.items():
        inputs[name], rest = _input(entry, slots[name], signature, rest)
    if len(rest):
        raise RequestError(f"{len(rest)} bytes follow the data of the last input")
    if signature.is_batched and len({value.shape[:1] for value in inputs.values()}) > 1:
        raise RequestError("all inputs must have the same number of samples")
    parameters = optional(fields, "parameters", dict, {})
    is_binary = optional(parameters, "binary_data_output", bool, False)
    wishes = {name: _wish(entry, is_binary) for name, entry in _named(fields, "outputs").items()}
    return Request(inputs, wishes, is_binary, optional(fields, "id", str))


def _classes(scores: numpy.ndarray, count: int, is_batched: bool,
             labels: Sequence[str]) -> tuple[list[int], list[str]]:
    """Shape and texts. As in Triton, all values of a sample compete."""
    rows = scores.reshape(len(scores) if is_batched else 1, -1).astype("f8")
    best = numpy.argsort(-rows, kind="stable")[:, :count]
    has_names = len(labels) == rows.shape[1]
    return list(best.shape[not is_batched:]), [
        f"{row[i]:f}:{i}" + (f":{labels[i]}" if has_names else "")
        for row, places in zip(rows, best) for i in places]


def encode(request: Request, results: Arrays, signature: Signature, head: Mapping[str, str],
           labels: Sequence[str]) -> tuple[bytes, int | None]:
    """The body, and the size of its JSON if binary data follows. labels: of the first output."""
    outputs, blobs = [], []
    for name, wish in (request.wishes or dict.fromkeys(results, Wish(request.is_binary))).items():
        if name not in results:
            raise RequestError(f"the model has no output '{name:.60}', but only {list(results)}")
        value = results[name]
        entry: dict[str, Any] = {"name": name, "datatype": DATATYPES[value.dtype],
                                 "shape": signature.outer_shape(value.shape)}
        if wish.classes:
            shape, texts = _classes(value, wish.classes, signature.is_batched and value.ndim > 0,
                                    labels if name == next(iter(results)) else ())
            entry.update(datatype="BYTES", shape=shape)
        if wish.is_binary:
            blobs.append(b"".join(len(data).to_bytes(4, "little") + data
                                  for data in map(str.encode, texts))
                         if wish.classes else value.tobytes())
            entry["parameters"] = {"binary_data_size": len(blobs[-1])}
        else:
            entry["data"] = texts if wish.classes else value.ravel()
        outputs.append(entry)
    text = orjson.dumps({**({} if request.id is None else {"id": request.id}), **head,
                         "outputs": outputs}, option=orjson.OPT_SERIALIZE_NUMPY)
    return b"".join([text, *blobs]), len(text) if blobs else None
