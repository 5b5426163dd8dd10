"""Reads the registry through the `viaduct` command, which owns its database."""
from __future__ import annotations

import hashlib
import json
import os
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from .errors import NOT_FOUND, ServeError
from .settings import Settings

OWN = "viaduct"             # the registry's files inside a version's folder
CHUNK_BYTES = 1 << 20


@dataclass(frozen=True)
class Version:
    """signature: batch, inputs and outputs in the words of Triton's config.pbtxt."""

    model: str
    number: int
    format: str
    folder: Path
    signature: str = ""
    evaluation: Path | None = None
    bytes: int = 0
    sha256: str = ""
    files_sha256: str = ""
    settings: Settings = field(default_factory=Settings)
    opener: tuple[str, ...] = ()        # of an encrypted version: the command that decrypts it


def image_signature(channels: int, height: int, width: int, classes: int) -> str:
    return ("max_batch_size: 64\n"
            'input [ { name: "input" data_type: TYPE_FP32 '
            f"dims: [ {channels}, {height}, {width} ] }} ]\n"
            f'output [ {{ name: "logits" data_type: TYPE_FP32 dims: [ {classes} ] }} ]\n')


def _version_of(program: str, root: Path, row: Mapping[str, Any]) -> Version:
    folder = root / "store" / row["model"] / str(row["version"])
    sizes = [row[key] for key in ("channels", "height", "width", "classes")]
    samples = folder / OWN / "evaluation"
    stayed_home = os.path.exists(f"{folder}.no-samples") and not os.path.exists(samples)
    opener = program, "models", "open", row["model"], str(row["version"]), f"--registry={root}"
    return Version(row["model"], row["version"], row["format"], folder,
                   image_signature(*sizes) if row["classes"] else row["signature"] or "",
                   samples if row["evaluation_sha256"] and not stayed_home else None,
                   row["bytes"], row["sha256"], row["files_sha256"] or "",
                   Settings().changed(json.loads(row["serve"] or "{}")),
                   opener if any(folder.glob("*.age")) else ())


@dataclass(frozen=True)
class Snapshot:
    """move: the line of the audit log that last moved the champion."""

    champion: int
    move: int
    versions: Mapping[int, Version]
    previous: int = 0       # where a rollback would go
    rolled_back: bool = False

    def version(self, number: int) -> Version:
        if number not in self.versions:
            raise ServeError(f"the registry has no version {number}", NOT_FOUND)
        return self.versions[number]


@dataclass(frozen=True)
class Registry:
    program: str
    root: Path
    model: str

    @property
    def live(self) -> Path:
        return self.root / "live" / self.model

    def stamp(self) -> tuple[int, int]:
        """Changes with the database."""
        status = (self.root / "registry.db").stat()
        return status.st_mtime_ns, status.st_size

    def read(self) -> Snapshot:
        result = subprocess.run(
            [self.program, "models", "show", self.model, "--json", f"--registry={self.root}"],
            capture_output=True, text=True, errors="replace", check=False)
        try:        # the output is complete also if some files for Triton could not be written
            shown = json.loads(result.stdout)
        except ValueError:
            raise ServeError(f"cannot read the registry: {result.stderr.strip()}") from None
        alias, (move, is_back) = shown["aliases"].get("champion", {}), _last_move(shown["audit"])
        return Snapshot(alias.get("version", 0), move,
                        {row["version"]: _version_of(self.program, self.root, row)
                         for row in shown["versions"]},
                        alias.get("previous") or 0, is_back)

    def sync(self) -> str:
        """Exchanges changes with the registry's copies, if it has any. Returns the warnings."""
        result = subprocess.run([self.program, "models", "sync", f"--registry={self.root}"],
                                capture_output=True, text=True, errors="replace", check=False)
        has_none = result.returncode == NOT_FOUND and not result.stdout
        return "" if has_none else result.stderr.strip().removeprefix("viaduct models: ")


def _last_move(audit: list[dict[str, Any]]) -> tuple[int, bool]:
    """Of the champion: its position, and whether a rollback has caused it."""
    move, is_back, received = 0, False, ""
    for line in sorted(audit, key=lambda each: each["position"]):
        if line["action"].startswith("late-") and line["reason"].startswith("champion: "):
            received = line["action"]
        elif line["alias"] == "champion":
            # To settle a conflict, a registry may reach a rollback's version by a promotion.
            received = received if line["reason"] == "settles a conflict" else ""
            move = line["position"]
            is_back = line["action"] == "rollback" or received == "late-rollback"
    return move, is_back


def _check(path: Path, sha256: str) -> None:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            digest.update(chunk)
    if digest.hexdigest() != sha256:
        raise ServeError(f"{path} is damaged; register its run again")


def verify(version: Version) -> None:
    """A file can be damaged long after its promotion, and most servers would not notice."""
    if not version.files_sha256:
        _check(version.folder / "model.onnx", version.sha256)
        return
    sums = version.folder / OWN / "SHA256SUMS"
    _check(sums, version.files_sha256)
    for line in sums.read_bytes().splitlines():
        sha256, name = line.decode(errors="surrogateescape").split("  ", 1)
        if version.evaluation or not name.startswith(f"{OWN}/evaluation/"):
            _check(version.folder / name, sha256)


def model_files(version: Version) -> list[str]:
    """As stored, without the registry's own files."""
    lines = (version.folder / OWN / "SHA256SUMS").read_bytes().splitlines()
    names = (os.fsdecode(line).split("  ", 1)[1] for line in lines)
    return [name for name in names if not name.startswith(f"{OWN}/")]


def without_hidden_samples(version: Version) -> Version:
    """The user of a server often may not read the samples. The model is open to all."""
    try:
        if version.evaluation:
            os.listdir(version.evaluation)
    except PermissionError:
        return replace(version, evaluation=None)
    return version
