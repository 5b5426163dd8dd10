"""Tries ways to write one format, and keeps the smallest result that passes the gate."""
from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from .memory import release_memory
from .needs import ExportError, own_command
from .progress import run_tool, say
from .scores import Scores, decide

MAIN_FILES = {"onnx": "model.onnx", "gguf": "model.gguf", "safetensors": "model.safetensors"}


class Way(NamedTuple):
    """bits: about how many a weight takes. write: fills an empty folder."""

    method: str
    bits: float
    write: Callable[[Path], None]


class References(NamedTuple):
    """Scores of the model before any compression, and of the one that is quantized."""

    trained: Scores
    floats: Scores


def size_bytes(folder: Path, format_: str) -> int:
    """What a server loads."""
    pattern = f"{MAIN_FILES[format_]}*" if format_ in MAIN_FILES else "*.safetensors"
    return sum(path.stat().st_size for path in folder.glob(pattern))


def ask_server(**request: Any) -> dict[str, Any]:
    """`in_server.measure` in a process of its own, so that the server ends with the export."""
    command = own_command(sys.executable, "in-server", json.dumps({"sizes": [0] * 4, **request}))
    try:
        return json.loads(run_tool("the server", command, answers_errors=True).splitlines()[-1])
    except ExportError:
        return {}


@dataclass
class Gate:
    """Keeps a record of each model that it saw; export/answer.c reads them."""

    max_drop: float
    max_total_drop: float
    seed: int
    # For the format whose candidates must meet serve.limits: what `ask_server` answers.
    servers: dict[str, Callable[[Path], dict[str, Any]]] = field(default_factory=dict)
    records: list[dict[str, Any]] = field(default_factory=list)
    takes_first: bool = False       # a trial needs only one way that works
    only_tells: bool = False        # nothing is compressed, and the script has named no evaluation

    def judge(self, folder: Path, format_: str, method: str, scores: Scores | None,
              references: References | None, quantized: bool = False) -> dict[str, Any]:
        """Without scores the record has no metric. If it is compressed, it is then not served."""
        record = {"folder": folder.name, "format": format_, "method": method, "passed": True,
                  "file": MAIN_FILES.get(format_, "config.json"), "quantized": quantized,
                  "bytes": size_bytes(folder, format_), "published": False}
        self.records.append(record)
        if scores is None or references is None:
            return record
        total = decide(references.trained, scores, self.max_total_drop, self.seed)
        own = decide(references.floats, scores, self.max_drop, self.seed) if quantized else None
        if self.only_tells and not total["passed"]:
            say(f"warning: {format_} has {scores.metric} {scores.value:.4f}, as trained "
                f"{references.trained.value:.4f}")
            return record
        record.update(scores.summary(), metric=scores.metric, total=total, gate=own,
                      trained_value=references.trained.value,
                      passed=total["passed"] and (own is None or own["passed"]))
        say(f"{format_}, {method}: {scores.metric} {scores.value:.4f}, as trained "
            f"{references.trained.value:.4f}: {'passed' if record['passed'] else 'failed'}")
        return record

    def _hold_to_limits(self, folder: Path, record: dict[str, Any]) -> None:
        """If the server cannot tell, the stage asks again for the chosen file, and warns."""
        format_ = record["format"]
        told = self.servers[format_](folder)
        if told.get("outcome") not in ("passed", "failed"):
            if "server" not in told:        # else it runs, and can tell whether another one fails
                del self.servers[format_]
            return
        record.update(server=told, passed=told["outcome"] == "passed")
        say(f"{format_}, {record['method']}: serve.limits {told['text']}")

    def search(self, folder: Path, format_: str, ways: Iterable[Way],
               measure: Callable[[Path], tuple[Scores, References]],
               speed: Callable[[Path], dict[str, Any] | None] = lambda _: None) -> None:
        """ways: the cheap and likely ones first. `folder` exists afterwards only if one passed."""
        best: dict[str, Any] | None = None
        best_bits, judged, error = float("inf"), False, "it has no layer that they can quantize"
        trial = folder.with_name("trial") / folder.name
        for way in ways:
            if way.bits >= best_bits:
                continue
            say(f"{format_}, {way.method}: writing")
            shutil.rmtree(trial, ignore_errors=True)
            trial.mkdir(parents=True)
            try:
                release_memory()
                way.write(trial)
                release_memory()
                if best and size_bytes(trial, format_) >= best["bytes"]:
                    continue
                scores, references = measure(trial)
                release_memory()
                how_fast = None if self.takes_first else speed(trial)
            except OSError:         # a full disk is no reason to prefer another way
                raise
            except Exception as why:        # a mask of -inf has no range, say; the next way may do
                error = str(why) if isinstance(why, ExportError) else f"{type(why).__name__}: {why}"
                say(f"{format_}, {way.method}: {error}")
                continue
            if self.takes_first:
                return
            judged = True
            record = self.judge(trial, format_, way.method, scores, references, way.bits < 16)
            record["speed"] = how_fast
            if record["passed"] and format_ in self.servers:
                self._hold_to_limits(trial, record)
            if record["passed"]:
                shutil.rmtree(folder, ignore_errors=True)
                trial.rename(folder)
                best, best_bits = record, way.bits
        shutil.rmtree(trial.parent, ignore_errors=True)
        if best:
            best["published"] = True
        elif not judged:
            raise ExportError(f"no way to write this model as {format_} works: {error}")
