"""The gate in the real server: serve.limits for the folder that an export would register."""
from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

from ..serve import checks, judge
from ..serve.errors import ServeError
from ..serve.settings import Settings
from ..serve.versions import Version, image_signature


def measure(request: dict[str, Any]) -> dict[str, Any]:
    """export/server.c or the search for `auto` asks, and export/answer.c reads the answer."""
    # The settings that `promote` will measure with, but class names are no part of the gate.
    settings = replace(Settings().changed(request["serve"]), labels=None)
    evaluation = Path(request["evaluation"]).resolve()
    version = Version("model", 1, request["format"], Path(request["folder"]).resolve(),
                      request["signature"] or image_signature(*request["sizes"]),
                      evaluation if evaluation.is_dir() else None, settings=settings)
    try:
        measured = checks.measure_version(version, checks.LOAD_S)
    except ServeError as why:
        return {"outcome": "unknown", "text": f"not measured: {why}"}
    verdict = judge.limits(measured, settings.limits)
    return {**measured, "outcome": verdict.outcome, "text": verdict.text}
