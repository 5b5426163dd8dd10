"""Parses the floats of a JSON request straight into arrays, without an object for each. No I/O.

One Python object per number would take a fifth of the time of a small CNN. A request of an unusual
form goes to orjson, which gives the messages.
"""
from __future__ import annotations

from typing import Any

import numpy
import orjson
import simdjson

from .fields import parse

KEYS = {"id", "parameters", "inputs", "outputs", "name", "shape", "datatype", "data"}
FLOATS = "FP16", "FP32", "FP64"
DEPTH_MAX, ROWS_MAX = 16, 100_000


def _members(node: Any, lazy: str) -> tuple[dict[str, Any], simdjson.Array]:
    """Those of an object as plain values, and apart from them the list under the key `lazy`."""
    keys = list(node.keys()) if isinstance(node, simdjson.Object) and len(node) <= len(KEYS) else []
    if len(KEYS.intersection(keys)) < len(keys) or not keys or (
            not isinstance(listed := node[lazy], simdjson.Array)):
        raise ValueError
    found = {key: node[key] for key in keys if key != lazy}
    return {key: orjson.loads(each.mini) if isinstance(each, (simdjson.Array, simdjson.Object))
            else each for key, each in found.items()}, listed


def _array(data: simdjson.Array) -> tuple[numpy.ndarray, int]:
    """In the shape of its nested lists. Also the number of the lists that have that shape."""
    rows: list[Any] = [data]
    shape, lists = [len(data)], 1
    while isinstance(rows[0][0], simdjson.Array):
        if (lists := lists + len(rows) * shape[-1]) > ROWS_MAX or len(shape) == DEPTH_MAX:
            raise ValueError
        rows = [each for row in rows for each in row]
        (size,) = {len(each) if isinstance(each, simdjson.Array) else -1 for each in rows}
        shape.append(size)
    return numpy.frombuffer(data.as_buffer(of_type="d")).reshape(shape), lists


def _with_arrays(body: bytes, size_bytes: int) -> dict[str, Any]:
    if body.find(b"\\", 0, size_bytes) >= 0:      # an escaped bracket would spoil their count
        raise ValueError
    fields, inputs = _members(simdjson.Parser().parse(memoryview(body)[:size_bytes]), "inputs")
    entries = [_members(each, "data") for each in inputs]
    fields["inputs"] = [entry for entry, _ in entries]
    lists = orjson.dumps(fields).count(b"[")
    for entry, data in entries:
        if entry.get("datatype") in FLOATS:
            entry["data"], own_lists = _array(data)
        else:
            entry["data"], own_lists = orjson.loads(text := data.mini), text.count(b"[")
        lists += own_lists
    # simdjson flattens a list among the numbers. bytes.count takes ten times as long as this.
    if lists != numpy.count_nonzero(numpy.frombuffer(body, "u1", size_bytes) == ord("[")):
        raise ValueError
    return fields


def parse_request(body: bytes, size_bytes: int) -> dict[str, Any]:
    """size_bytes: of its JSON. In a request of any other form, all data stay lists."""
    try:
        return _with_arrays(body, size_bytes)
    except (ValueError, TypeError, LookupError, RuntimeError):
        return parse(memoryview(body)[:size_bytes])
