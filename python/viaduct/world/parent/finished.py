"""Recognizes a program that has already run to its end, as before a stop during the export.

Its own resume might train on, for example behind an early stop.
"""
from __future__ import annotations

import contextlib
import hashlib
import os
from collections.abc import Sequence
from pathlib import Path

from ..folder import names

TEXT = "the program has already run to its end, so this start only completes the run"


def fingerprint(argv: Sequence[str]) -> int:
    """Hashes the spec, the command, and the scripts and settings that the command names."""
    digest = hashlib.sha256(ascii(argv).encode())
    named = filter(names.is_source, (word.rpartition("=")[2] for word in argv))
    for path in Path(os.environ["VIADUCT_RUN"], "spec.yaml"), *map(Path, named):
        with contextlib.suppress(OSError):
            digest.update(path.read_bytes() if path.is_file() else b"")
    return int.from_bytes(digest.digest()[:6], "little")    # a label's numbers fit a double
