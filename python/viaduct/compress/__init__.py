"""Formats that servers load, their quantization, and the gate that judges them.

This module and `needs` do not import torch.
"""
from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .scores import Scores

# ONNX Runtime reads this when it is imported, and uploads events otherwise.
os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")


def score(folder: str | os.PathLike[str], evaluation: str | os.PathLike[str]) -> Scores:
    """Scores a published folder of any format on a stored evaluation."""
    from . import published
    return published.score(os.fspath(folder), os.fspath(evaluation))


def compare(candidate: str | os.PathLike[str], champion: str | os.PathLike[str],
            evaluation: str | os.PathLike[str], max_drop: float) -> dict[str, Any]:
    """The gate between two published folders, which may have different formats."""
    from . import published
    return published.compare(os.fspath(candidate), os.fspath(champion), os.fspath(evaluation),
                             max_drop)
