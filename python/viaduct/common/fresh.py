"""Reads what another host has written, by the rule of lib/base/files/fresh.h.

NFS remembers for up to a minute which file a name leads to, or that it leads to none. It checks
that when a folder is opened.
"""
from __future__ import annotations

import contextlib
import errno
import os
from pathlib import Path

ATTEMPTS = 20       # of a file that another host replaces between the open and the read


def renewed(path: Path) -> Path:
    """Returns the path, after opening each folder on the way to it."""
    for folder in reversed(path.parents):
        with contextlib.suppress(OSError):      # the caller's own call reports it
            os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))
    return path


def read_text(path: Path) -> str:
    for _ in range(ATTEMPTS - 1):
        try:
            return renewed(path).read_text(errors="replace")
        except OSError as why:
            if why.errno != errno.ESTALE:
                raise
    return renewed(path).read_text(errors="replace")
