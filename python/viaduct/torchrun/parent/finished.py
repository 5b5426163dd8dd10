"""Recognizes a program that has already run to its end, as before a stop during the export.

Its own resume might train on, for example behind an early stop.
"""
from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Sequence
from pathlib import Path

from ..folder.files import names
from ..version import pinned

FILE_BYTES_MAX = 1 << 22    # a larger file is data
UNTRAINED = "version/untrained"     # coordinator/shell/shell_versions.c
TEXT = ("the program has already run to its end, so this start only completes the run. To start "
        "it again, resume with other worker.args")


def may_be_new_version() -> bool:
    """Returns whether the program may have changed since its last step. The coordinator knows."""
    return os.path.basename(pinned.folder_of(os.environ["VIADUCT_RUN"])) != "1"


def fingerprint(argv: Sequence[str]) -> int:
    """Hashes the spec, the command, and the scripts and settings that the command names."""
    digest = hashlib.sha256(ascii(argv).encode())
    named = [word.rpartition("=")[2] for word in argv
             if names.is_source(word) or word.endswith(".json")]
    for path in Path(os.environ["VIADUCT_RUN"], "spec.yaml"), *map(Path, named):
        with contextlib.suppress(OSError):
            if path.is_file() and path.stat().st_size <= FILE_BYTES_MAX:
                digest.update(path.read_bytes())
    return int.from_bytes(digest.digest()[:6], "little")    # a label's numbers fit a double
