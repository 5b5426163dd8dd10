"""Serves programs in which each node removes or renames the same save. No torch.

With a disk for each node, all of these calls succeed. On a shared disk only the first does, and a
program may rely on that, as to claim a task. So only the user can say which is meant.
"""
from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, Callable

from ... import patches
from . import rules

HINT = ("That path has existed. If each node removes or renames the same save, another site may "
        "have done so already: set `checkpoint: {missing_ok: true}`")
TRIES = 100


def _is_ours(path: Any, keywords: dict[str, Any]) -> bool:
    from . import writes  # here, because each Python of the program imports this module
    from .live import board
    root = os.environ.get(board.PATHS, "").partition("\n")[0]
    is_relative = any(key.endswith("dir_fd") and each is not None for key, each in keywords.items())
    return bool(root) and not is_relative and bool(writes.inside(Path(root), path))


def _remove(original: Callable[..., None], path: Any, *more: Any, **keywords: Any) -> None:
    for left in reversed(range(TRIES)):     # the other site may take a part of a tree first
        try:
            return original(path, *more, **keywords)
        except FileNotFoundError:
            if not (left and _is_ours(path, keywords)):
                raise
            if not os.path.lexists(path):
                return None


def _rename(original: Callable[..., None], src: Any, dst: Any, **keywords: Any) -> None:
    try:
        original(src, dst, **keywords)
    except FileNotFoundError:
        if not (_is_ours(src, keywords) and os.path.lexists(dst)):
            raise


def install() -> None:
    if rules.Rules(*json.loads(os.environ.get(rules.VARIABLE, "[]"))).missing_ok:
        for name in patches.REMOVALS:
            patches.wrap(name, _remove)
        for name in patches.RENAMES:
            patches.wrap(name, _rename)
