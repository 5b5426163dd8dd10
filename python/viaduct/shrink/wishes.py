"""What the spec asks for, as the variable VIADUCT_SHRINK has it. Imports no torch."""
from __future__ import annotations

import importlib.util
import json
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ..compress.layers import Layers
from ..compress.needs import ExportError

VARIABLE = "VIADUCT_SHRINK"


@dataclass(frozen=True)
class Aware:
    """The quantization that the export will make."""

    scheme: str
    bits: int
    formats: tuple[str, ...]
    layers: Layers


@dataclass(frozen=True)
class Wishes:
    """The keys of export.shrink, export.prune and export.recover. The spec has checked ranges."""

    layers: int = 0
    layer_numbers: tuple[int, ...] = ()
    heads: float = 0.0
    channels: float = 0.0
    student: bool = False
    sparsity: float = 0.0
    aware: Aware | None = None
    steps: int | None = None
    epochs: float = 1.0
    lr: float | None = None
    batch: int | None = None
    distill: float = 0.9
    temperature: float = 1.0
    freeze: tuple[str, ...] = ()
    precision: str = "auto"
    teacher: str | None = None      # None in the run that trains the teacher
    script: str | None = None       # export.script of an unchanged program
    from_disk: bool = False         # `viaduct export` has started the recovery

    def identity(self) -> str:
        """What decides the student's first weights, and so cannot change at a resume."""
        return json.dumps([self.layers, sorted(self.layer_numbers), self.heads, self.channels,
                           self.student, self.sparsity])

    def missing(self) -> list[str]:
        """A sentence for each package that this Python lacks."""
        needs = {"torch-pruning": self.channels and "export.shrink.channels",
                 "torchao": self.aware and "export.quantize.aware"}
        return [f"{key} needs {package}, which this Python lacks. Install: {sys.executable} -m pip "
                f"install {package}" for package, key in needs.items()
                if key and importlib.util.find_spec(package.replace("-", "_")) is None]

    def teacher_folder(self) -> Path:
        """This site's copy, or another site's beside it."""
        assert self.teacher
        pattern = Path(os.environ.get("VIADUCT_RUN", ""), self.teacher)
        sites = [os.environ.get("VIADUCT_SITE", ""),
                 *json.loads(os.environ.get("VIADUCT_LOOP") or "{}").get("sites", ())]
        folders = [Path(str(pattern).replace("{site}", site)).resolve() for site in sites]
        for folder in folders:
            if (folder / "manifest.json").exists():
                return folder
        raise ExportError(f"the teacher, the last checkpoint of the first run, is not in "
                          f"{folders[0]}. Copy RUN/ckpt/SITE/{folders[0].name} of any site there")


def _section(said: dict[str, Any], name: str) -> dict[str, Any]:
    return {key: tuple(value) if isinstance(value, list) else value
            for key, value in (said.get(name) or {}).items() if value is not None}


def parse(text: str) -> Wishes:
    try:
        said = json.loads(text)
        quantize, aware = _section(said, "quantize"), None
        if quantize.get("aware"):
            aware = Aware(quantize.get("scheme", "static"), quantize.get("bits", 0),
                          tuple(said.get("formats") or ()),
                          Layers(quantize.get("layers", ()), quantize.get("skip", ())))
        return Wishes(**{**_section(said, "shrink"), **_section(said, "prune"), "aware": aware,
                         **_section(said, "recover"), "teacher": said.get("teacher"),
                         "script": said.get("script"), "from_disk": "from_disk" in said})
    except (ValueError, TypeError, AttributeError, RecursionError) as why:
        raise ExportError(f"{VARIABLE} cannot be read ({why}). Install the viaduct command and its "
                          "Python package from one version") from None


def from_environment() -> Wishes:
    return parse(os.environ.get(VARIABLE) or "{}")


def mark_phase() -> None:
    """In a recovery the script only shows its task, and must leave the first run's files alone."""
    if from_environment().teacher:
        os.environ["VIADUCT_PHASE"] = "recovery"
