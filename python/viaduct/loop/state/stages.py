"""The loop's own state for a rank of a pipeline, from the trees of other ranks. Pure.

Such a rank takes the counters and loaders of rank 0. But the outer state and the rollback points
go by parameters, and each stage has saved only its own.
"""
from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Any

BY_PARAMETER = re.compile(
    r"(/rollback/points/\d+/copy)?/(outer/(common|momentum|residual)|tensors)")
WAY_THERE = re.compile(r"(/rollback(/points(/\d+(/copy)?)?)?)?(/outer)?")


def _children(node: Any) -> dict[Any, Any]:
    return dict(zip(node[1][::2], node[1][1::2]) if node[0] == "dict" else enumerate(node[1]))


def entry_of(tree: Any, key: str) -> Any:
    """The node of one entry in a rank's own state."""
    return _children(tree["own"])[key]


def own_of(trees: Sequence[Any], names: Collection[str]) -> Any:
    """trees: the preferred rank's first. names: of this rank's parameters."""
    if all(tree["parameters"].keys() == set(names) for tree in trees):
        return trees[0]["own"]
    foreign = {name for tree in trees for name in tree["parameters"]}.difference(names)

    def joined(nodes: list[Any], path: str) -> Any:
        is_slots = path.endswith("/copy/slots")
        is_table = is_slots or BY_PARAMETER.fullmatch(path)
        if not (is_table or WAY_THERE.fullmatch(path)) or not all(
                isinstance(node, list) and node[0] in ("dict", "list") for node in nodes):
            return nodes[0]
        tables = [_children(node) for node in nodes]
        if is_table:
            found: dict[Any, Any] = {}
            for key, node in (pair for table in tables for pair in table.items()):
                if (key.rpartition("/")[2] if is_slots else key) not in foreign:
                    found.setdefault(key, node)
        else:
            found = {key: joined([each[key] for each in tables if key in each], f"{path}/{key}")
                     for key in tables[0]}
        kind, _, *rest = nodes[0]
        return [kind, [each for pair in found.items() for each in pair] if kind == "dict"
                else list(found.values()), *rest]

    return joined([tree["own"] for tree in trees], "")
