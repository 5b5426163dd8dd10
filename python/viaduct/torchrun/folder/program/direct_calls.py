"""Does for safetensors what the preloaded library does for others. No torch.

safetensors writes a temporary file through libc, but renames it with a direct system call.
"""
from __future__ import annotations

import os
import secrets
from pathlib import Path
from typing import Any, Callable

from .... import patches
from ... import channel
from ..files import cached
from . import writes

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


def install(root: Path) -> None:
    def serialize_file(original: Callable[..., Any], tensors: object, filename: Any,
                       *more: Any, **named: Any) -> Any:
        target = _at_this_site(Path(os.fsdecode(filename)))
        if not target.is_relative_to(root):
            return original(tensors, filename, *more, **named)
        writes.note(os.environ[channel.VARIABLE], str(target.relative_to(root)))
        if not (cached.is_cached(root) and target.is_file()) or target.is_symlink():
            return original(tensors, str(target), *more, **named)
        # On NFS, the keeper must hear of a file that is replaced, so that rename goes through libc.
        draft = target.with_name(f".tmp{secrets.token_hex(4)}")
        try:
            original(tensors, str(draft), *more, **named)
            return os.replace(draft, target)
        finally:
            draft.unlink(missing_ok=True)

    for name in WRITERS:
        patches.wrap(name, serialize_file, optional=True)
