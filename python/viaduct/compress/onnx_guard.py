"""Nodes that make an ONNX file refuse other sizes than its own, in whichever server it runs.

ONNX has no assertion. So each input passes a Reshape to its own shape, to which 1 is added if a
size is wrong. Unlike a Gather, that fails on GPUs too, and the error has the name of the node.
"""
from __future__ import annotations

import functools
import json
from collections.abc import Iterator, Mapping
from typing import Any

from .sizes import AXES, BATCH, Range, describe

KEY = "viaduct.sizes"       # in the file's metadata
PREFIX = "viaduct.sizes/"


def ranges_in(metadata: Mapping[str, str]) -> dict[str, Range]:
    """Nothing for a file of an earlier release or another program."""
    try:
        told = json.loads(metadata[KEY])
        ranges = {axis: Range(**told[axis]) for axis in AXES if axis in told}
    except (KeyError, TypeError, ValueError, RecursionError):
        return {}
    numbers = [n for each in ranges.values() for n in each._replace(most=each.most or 1)]
    return ranges if all(type(n) is int and n > 0 for n in numbers) else {}


class _Nodes:
    """Of 64-bit integers and truth values, which quantizers leave alone."""

    def __init__(self) -> None:
        self.made: list[Any] = []

    def add(self, kind: str, *inputs: str, **attributes: Any) -> str:
        from onnx import helper
        name = f"{PREFIX}{len(self.made)}"
        self.made.append(helper.make_node(kind, inputs, [name], name, **attributes))
        return name

    def number(self, value: int) -> str:
        from onnx import TensorProto, helper
        return self.add("Constant", value=helper.make_tensor("", TensorProto.INT64, [], [value]))

    def checks(self, shapes: list[str], place: int, accepted: Range) -> Iterator[str]:
        size, *others = (self.add("Gather", shape, self.number(place)) for shape in shapes)
        yield from (self.add("Equal", size, other) for other in others)
        yield self.add("GreaterOrEqual", size, self.number(accepted.least))
        if accepted.most:
            yield self.add("LessOrEqual", size, self.number(accepted.most))
        if accepted.step > 1:
            yield self.add("Equal", self.add("Mod", size, self.number(accepted.step)),
                           self.number(accepted.least % accepted.step))


def _rename(graph: Any, names: Mapping[str, str]) -> None:
    for node in graph.node:
        node.input[:] = [names.get(name, name) for name in node.input]
        for attribute in node.attribute:
            for inner in (attribute.g, *attribute.graphs):
                _rename(inner, names)


def add(model: Any, ranges: Mapping[str, Range]) -> None:
    """Changes the model. One input with any batch needs no nodes."""
    import onnx
    graph = model.graph
    model.metadata_props.add(key=KEY, value=json.dumps({a: r._asdict() for a, r in ranges.items()}))
    if len(graph.input) == len(ranges) == 1 and ranges[BATCH][:3] == (1, None, 1):
        return
    nodes = _Nodes()
    shapes = [nodes.add("Shape", value.name) for value in graph.input]
    checks = [check for axis, accepted in ranges.items()
              for check in nodes.checks(shapes, AXES.index(axis), accepted)]
    right = functools.reduce(functools.partial(nodes.add, "And"), checks)
    wrong = nodes.add("Cast", nodes.add("Not", right), to=onnx.TensorProto.INT64)
    checked = {}
    for value, shape in zip(graph.input, shapes):
        checked[value.name] = nodes.add("Reshape", value.name, nodes.add("Add", shape, wrong))
        nodes.made[-1].name = f"{value.name}: this file takes only {describe(ranges)}"
        graph.value_info.add(name=checked[value.name], type=value.type)
    _rename(graph, checked)
    for place, node in enumerate(nodes.made):
        graph.node.insert(place, node)
