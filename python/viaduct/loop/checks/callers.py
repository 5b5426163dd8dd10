"""Whose call of torch.distributed this is, and what that code does with the answer."""
from __future__ import annotations

import ast
import functools
import linecache
import os
import re
import warnings
from collections.abc import Container, Mapping
from types import CodeType, FrameType
from typing import Any

OWN, PASSES, MANAGED = "own", "passes", "managed"
# By the longest prefix of a module's name. All other code is the script's own, also in a library.
ROLES = {
    # These call for somebody else.
    **dict.fromkeys((
        "torch.distributed.distributed_c10d", "torch.distributed.c10d_logger",
        "torch.distributed.nn", "torch.distributed._functional_collectives", "torch.autograd",
        "torch.utils._contextlib", "accelerate", "lightning", "lightning_fabric",
        "lightning_utilities", "pytorch_lightning", "torchmetrics", "transformers.training_args",
        "viaduct.patches", "viaduct.loop.checks.site_only", "viaduct.loop.checks.site_size",
        "viaduct.loop.checks.first_step", "torch._dynamo.eval_frame", "contextlib", "functools",
        "os", "collections.abc", "typing_extensions", "warnings"), PASSES),
    # These divide a model inside the site, or an adapter or the loader completes their work.
    **dict.fromkeys((
        "viaduct", "torch", "torchao", "torchtitan", "torchdata", "transformers",
        "peft", "datasets", "webdataset", "lightning.pytorch.loops", "pytorch_lightning.loops"),
        MANAGED),
    **dict.fromkeys(("transformers.models", "transformers.loss"), OWN),
}
COLLECTIVE = re.compile(r"all_reduce|all_gather|reduce_scatter|all_to_all")
SIZE_NAMES = ("WORLD_SIZE", "get_world_size", "world_size", "num_processes", "num_devices",
              "num_nodes")
# The size of one site is right for these, or does no harm. run.loader replaces the sampler.
TAKE_SITE_SIZE = ("init_process_group", "init_device_mesh", "DeviceMesh", "new_group",
                  "DistributedSampler", "print", "info", "debug", "warning")
SITE_KEYWORDS = ("devices", "num_nodes")


@functools.cache
def role_of(module: str) -> str:
    """auto_adapt/__init__.py explains the package's second name."""
    known = ROLES.get(re.sub(r"^_viaduct\b", "viaduct", module))
    return known or (role_of(module.rpartition(".")[0]) if module else OWN)


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def own_caller(frame: FrameType | None) -> tuple[FrameType | None, bool]:
    """The script's frame that has caused a call, if any, and whether a framework is in between."""
    indirect = False
    while frame and role_of(module_of(frame)) == PASSES:
        indirect |= module_of(frame).startswith(
            ("accelerate", "lightning", "pytorch_lightning", "transformers"))
        frame = frame.f_back
    return (frame if frame and role_of(module_of(frame)) == OWN else None), indirect


def is_in_model(frame: FrameType | None, methods: Container[str] = ("forward", "backward")) -> bool:
    """Whether such a method of the script's own code has led to this frame."""
    while frame and not (frame.f_code.co_name in methods
                         and role_of(module_of(frame)) == OWN):
        frame = frame.f_back
    return frame is not None


def place_of(code: CodeType, line: int, scope: Mapping[str, object]) -> str:
    """FILE:LINE from the top package on, which is equal at all sites."""
    folders = str(scope.get("__package__") or "").split(".")
    return f"{os.path.join(*folders, os.path.basename(code.co_filename))}:{line}"


def collective_in(code: CodeType) -> str:
    """The name of one that this function may call, or nothing."""
    return next((found[0] for found in map(COLLECTIVE.search, code.co_names) if found), "")


def _name_of(node: ast.AST) -> object:
    return getattr(node, "attr", None) or getattr(node, "id", None) or getattr(node, "value", None)


def size_counts(source: str, line: int, alone: bool) -> bool:
    """Whether the world size that this line reads may change the training.

    alone: the site has one rank, so a comparison may skip the collectives of this file.
    """
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")     # Python has shown them when it ran the file
            nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError):
        return False
    parents = {child: node for node in nodes for child in ast.iter_child_nodes(node)}
    skips = alone and any(isinstance(node, ast.Call) and COLLECTIVE.search(str(_name_of(node.func)))
                          for node in nodes)
    followed: set[str] = set()

    def counts(node: ast.AST) -> bool:
        above = parents[node]
        if isinstance(above, ast.Compare) or getattr(above, "test", None) is node:
            return skips
        if isinstance(above, ast.JoinedStr) or getattr(above, "arg", None) in SITE_KEYWORDS or (
                isinstance(above, ast.Call) and _name_of(above.func) in TAKE_SITE_SIZE):
            return False
        if isinstance(above, ast.Tuple) and isinstance(whole := parents[above], ast.Assign):
            names = getattr(whole.targets[0], "elts", ())
            if above is whole.value and len(names) == len(above.elts):
                return is_used(names[above.elts.index(node)])       # type: ignore[arg-type]
        if isinstance(above, ast.Assign):
            return any(map(is_used, above.targets))
        return isinstance(above, ast.stmt) or counts(above)

    def is_used(target: ast.AST) -> bool:
        if not isinstance(target, ast.Name):
            return True
        if target.id in followed:
            return False
        followed.add(target.id)
        uses = [node for node in nodes if isinstance(node, ast.Name) and node.id == target.id
                and isinstance(node.ctx, ast.Load)]
        if not uses:        # another module may import what was computed here
            return any(isinstance(node, (ast.BinOp, ast.Slice))
                       for node in ast.walk(parents[target]))
        return any(map(counts, uses))

    def is_at_line(node: Any) -> bool:
        """A variable's name may stand below the call that reads it."""
        call: Any = parents[node] if isinstance(node, ast.Constant) else node
        return bool(getattr(call, "lineno", node.lineno) <= line <= node.end_lineno)

    reads = [node for node in nodes if isinstance(node, ast.expr)
             and _name_of(node) in SIZE_NAMES and is_at_line(node)
             and not isinstance(getattr(node, "ctx", None), ast.Store)]
    return any(map(counts, reads))


def source_of(frame: FrameType) -> str:
    return "".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals))
