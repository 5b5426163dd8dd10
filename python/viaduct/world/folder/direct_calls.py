"""Does for safetensors what the preloaded library does for others. No torch.

safetensors writes a temporary file through libc, but renames it with a direct system call.
"""
from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Callable

from ... import patches
from .live import board

WRITERS = "safetensors.torch:serialize_file", "safetensors.numpy:serialize_file"


def _at_this_site(target: Path) -> Path:
    """Asks the kernel for the folder's path, after the preloaded library has rewritten it."""
    try:
        folder = os.open(target.parent, os.O_PATH)
    except OSError:
        return target
    try:
        return Path(os.readlink(f"/proc/self/fd/{folder}"), target.name)
    finally:
        os.close(folder)


@contextlib.contextmanager
def _replacing(target: Path, node: board.Board) -> Iterator[None]:
    """Tells the keeper that a file loses its name, as preload/cached.c does."""
    inode = 0
    if node.is_cached:
        with contextlib.suppress(OSError):
            inode = target.lstat().st_ino
    if inode:
        node.ask("spare", inode)
    try:
        yield
    finally:
        if inode:
            node.ask("release", inode)


def install(root: Path, node: board.Board) -> None:
    def serialize_file(original: Callable[..., Any], tensors: object, filename: Any,
                       *more: Any, **named: Any) -> Any:
        target = _at_this_site(Path(os.fsdecode(filename)))
        if not target.is_relative_to(root):
            return original(tensors, filename, *more, **named)
        with _replacing(target, node):
            return original(tensors, str(target), *more, **named)

    for name in WRITERS:
        patches.wrap(name, serialize_file, optional=True)
