"""Finds the lines at which a site's own rank chooses random numbers or data. Pure.

`if rank == 0` does not count: each site has its own disk, and needs a rank that writes there.
"""
from __future__ import annotations

import ast
import re
import warnings
from collections.abc import Sequence

READS = re.compile(r"get_rank\(\)|[\"']RANK[\"']")
OF_RUN = re.compile(r"run\.(rank|site)\b|viaduct\.rank\(|VIADUCT_SITE")
CHOOSES = re.compile(r"(?i)seed|^(default_rng|Random|RandomState|shard|split_dataset_by_node)$")


def _carries(node: ast.AST, names: set[str]) -> bool:
    """Whether this number follows from the rank, or from one of these variables."""
    if isinstance(node, ast.BinOp):     # % and // give a device, or a place in a mesh
        return not isinstance(node.op, (ast.Mod, ast.FloorDiv)) and (
            _carries(node.left, names) or _carries(node.right, names))
    if isinstance(node, ast.IfExp):
        return _carries(node.body, names) or _carries(node.orelse, names)
    if isinstance(node, ast.Subscript):
        return getattr(node.slice, "value", None) == "RANK"
    if isinstance(node, ast.Call) and node.args:
        return getattr(node.args[0], "value", None) == "RANK" or (
            _called(node) == "int" and _carries(node.args[0], names))
    if isinstance(node, ast.Call):
        return _called(node) == "get_rank" and not node.keywords
    return isinstance(node, (ast.Name, ast.Attribute)) and ast.unparse(node) in names


def _called(call: ast.Call) -> str:
    return str(getattr(call.func, "attr", None) or getattr(call.func, "id", ""))


def _assigned(nodes: list[ast.AST]) -> list[tuple[str, ast.expr]]:
    found = []
    for node in nodes:
        if isinstance(node, (ast.Assign, ast.AugAssign, ast.AnnAssign)) and node.value:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                found += [(ast.unparse(name), value) for name, value in zip(
                    getattr(target, "elts", [target]), getattr(node.value, "elts", [node.value]))]
    return found


def _choices(node: ast.AST) -> list[ast.expr]:
    if isinstance(node, ast.Call) and CHOOSES.search(_called(node)):
        return [*node.args, *(each.value for each in node.keywords)]
    return [node.lower] if isinstance(node, ast.Slice) and node.lower and node.step else []


def _knows_run(text: str, right: set[str]) -> bool:
    """right: variables that follow from the site, or from the rank in the run."""
    return bool(OF_RUN.search(text)) or not right.isdisjoint(re.findall(r"[\w.]+", text))


def lines(source: str) -> list[int]:
    if not READS.search(source):
        return []
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")     # Python has shown them when it ran the file
            return _lines(list(ast.walk(ast.parse(source))))
    except (SyntaxError, ValueError, RecursionError):
        return []


def _lines(nodes: list[ast.AST]) -> list[int]:
    assigned, names, right = _assigned(nodes), set[str](), set[str]()
    texts = [(name, ast.unparse(value)) for name, value in assigned]
    while more := {name for name, text in texts if _knows_run(text, right)} - right:
        right |= more
    while more := {name for name, value in assigned if _carries(value, names)} - right - names:
        names |= more
    return sorted({each.lineno for node in nodes for each in _choices(node)
                   if _carries(each, names) and not _knows_run(ast.unparse(each), right)})


def share_seed(sites: Sequence[Sequence[int | None]]) -> bool:
    """Tells whether the first readers of two sites have the same seed."""
    firsts = [seeds[0] for seeds in sites if seeds[0] is not None]
    return len(set(firsts)) < len(firsts)


def repeats_seeds(sites: Sequence[Sequence[int | None]]) -> bool:
    """Tells whether a site's first readers have their own seeds, which another site has too."""
    pairs = [tuple(seeds[:2]) for seeds in sites if len(set(seeds[:2])) > 1]
    return len(set(pairs)) < len(pairs)
