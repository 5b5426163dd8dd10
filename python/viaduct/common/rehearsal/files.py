"""Reads and writes the JSON files through which a rehearsal and its ranks talk. No torch."""
from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from typing import Any

GRADIENTS_FOLDER = "gradients"      # of the sites, for the ranks under torchrun


def write_json(path: Path, value: object) -> None:
    draft = path.with_name(f".{path.name}.{os.getpid()}")
    draft.write_text(json.dumps(value))
    draft.replace(path)


def read_json(path: Path, default: object = None) -> Any:
    return json.loads(path.read_bytes()) if path.exists() else default


def append_line(path: Path, value: object) -> None:
    with path.open("a") as file:
        file.write(json.dumps(value) + "\n")


def read_lines(path: Path) -> list[Any]:
    """Reads the value of each line. It skips a line that a kill has torn."""
    values = []
    for line in path.read_bytes().splitlines() if path.exists() else ():
        with contextlib.suppress(ValueError):
            values.append(json.loads(line))
    return values
