"""Makes tensors of the other numbers in a save: Python's, their lists, and NumPy's arrays."""
from __future__ import annotations

import math
import struct
from typing import Any

from . import tensors
from .pickles import StandIn
from .tensors import Tensor

DTYPES = {"f8": "float64", "f4": "float32", "f2": "float16", "i8": "int64", "i4": "int32",
          "i2": "int16", "i1": "int8", "u8": "uint64", "u4": "uint32", "u2": "uint16",
          "u1": "uint8", "b1": "bool", "c8": "complex64"}


def is_numpy(node: object) -> bool:
    return isinstance(node, StandIn) and node.maker.startswith("numpy.") and node.maker.endswith(
        ("._reconstruct", "._frombuffer", ".scalar"))


def is_python(node: Any) -> bool:
    """Returns whether it is a number, or a list of numbers."""
    return all(type(each) is float or (type(each) is int and abs(each) < 1 << 63)
               for each in (node if type(node) in (list, tuple) and node else [node]))


def _bytes(node: object) -> bytes:
    """Returns the node's bytes. Before protocol 3, a pickle has them as a text."""
    if isinstance(node, StandIn) and node.maker == "_codecs.encode":
        return str.encode(node.args[0], "latin1")
    return bytes(memoryview(node))      # type: ignore[arg-type]


def _array(node: StandIn) -> Tensor | None:
    shape: tuple[int, ...]
    if node.maker.endswith(".scalar"):
        (kind, data), shape, order = node.args, (), "C"
    elif node.maker.endswith("._frombuffer"):
        data, kind, shape, order = node.args
    else:
        _, shape, kind, is_fortran, data = node.state
        order = "F" if is_fortran else "C"
    if not isinstance(kind.args[0], str) or kind.args[0] not in DTYPES:
        return None     # texts and objects
    dtype, shape, data = DTYPES[kind.args[0]], tensors.numbers(shape), _bytes(data)
    if kind.state[1] not in ("<", "|") or order not in ("C", "F") or (
            len(data) != math.prod(shape) * tensors.WIDTHS[dtype]):
        raise ValueError
    return of_bytes(dtype, shape, data, order == "F")


def of_bytes(dtype: str, shape: tuple[int, ...], data: bytes, is_fortran: bool) -> Tensor:
    return Tensor(dtype, shape, lambda: [
        tensors.as_array(data, dtype).reshape(shape[::-1]).T.tobytes() if is_fortran else data])


def tensor(node: Any) -> Tensor | None:
    """Converts a node for which is_numpy or is_python holds. None if it has no numbers."""
    if isinstance(node, StandIn):
        try:
            return _array(node)
        except (AttributeError, LookupError, TypeError, ValueError):
            return tensors.unreadable("is an array of an unknown form")
    shape, numbers = ((len(node),), node) if isinstance(node, (list, tuple)) else ((), [node])
    dtype, code = ("float64", "d") if float in map(type, numbers) else ("int64", "q")
    return Tensor(dtype, shape, lambda: [struct.pack(f"<{len(numbers)}{code}", *numbers)])
