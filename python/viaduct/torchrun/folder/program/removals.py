"""Serves programs in which each node removes or renames the same save. No torch.

With a disk for each node, all of these calls succeed. On a shared disk only the first does, and a
program may rely on that, as to claim a task. So only the user can say which is meant.
"""
from __future__ import annotations

import functools
import json
import os
from pathlib import Path
from typing import Any, Callable

from .... import patches
from ..files import rules

HINT = ("That path has existed. If the program was removing or renaming it, another site may have "
        "done so already: set `checkpoint: {missing_ok: true}`")
TRIES = 100

Call = Callable[..., Any]


def _root_of(path: object, keywords: dict[str, Any]) -> Path | None:
    """Returns checkpoint.folder if that path lies in it."""
    from ..live import board
    from . import writes  # here, because each Python of the program imports this module
    root = os.environ.get(board.PATHS, "").partition("\n")[0]
    is_relative = any(key.endswith("dir_fd") and each is not None for key, each in keywords.items())
    return Path(root) if root and not is_relative and writes.inside(Path(root), path) else None


def _remove(original: Call, path: Any, *more: Any, **keywords: Any) -> None:
    for left in reversed(range(TRIES)):     # the other site may take a part of a tree first
        try:
            original(path, *more, **keywords)
            return
        except FileNotFoundError:
            if not (left and _root_of(path, keywords)):
                raise
            if not os.path.lexists(path):
                return


def _rename(result: Call, original: Call, *arguments: Any, **keywords: Any) -> Any:
    """Renames, unless another node has done so. result: gives the call's value from its target."""
    try:
        return original(*arguments, **keywords)
    except FileNotFoundError as error:
        from ..exchange import journal
        source, target = error.filename, error.filename2
        if not ((root := _root_of(source, keywords)) and os.path.lexists(target) and
                journal.has_had(root, [os.fsdecode(source)])):
            raise
        return result(target)


class _Function:
    """Stands for a function of `os`. Like that, it pickles by name, and becomes no method."""

    __name__: str

    def __init__(self, wrapper: Call, original: Call) -> None:
        functools.update_wrapper(self, original)
        self.__module__, self._call = "os", functools.partial(wrapper, original)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self._call(*arguments, **keywords)

    def __reduce__(self) -> str:
        return self.__name__


def install() -> None:
    if not rules.Rules(*json.loads(os.environ.get(rules.VARIABLE, "[]"))).missing_ok:
        return
    for name in (*patches.REMOVALS, *patches.RENAMES):
        is_of_os = name.startswith("os:")
        wrapper: Call = _remove if name in patches.REMOVALS else functools.partial(
            _rename, (lambda _: None) if is_of_os else Path)
        if is_of_os:
            patches.replace(name, functools.partial(_Function, wrapper))
        else:
            patches.wrap(name, wrapper)
