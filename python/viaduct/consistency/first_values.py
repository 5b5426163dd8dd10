"""Describes the settings that a program has given its optimizer, so that sites can compare them."""
from __future__ import annotations

import contextlib
import numbers
from collections.abc import Mapping, Sequence
from typing import Any

Groups = Sequence[Mapping[str, Any]]
SHOWN_GROUPS = 4


def _text(value: Any) -> str | None:
    if isinstance(value, bool):
        return str(value)
    if isinstance(value, numbers.Real) or getattr(value, "shape", None) == ():
        with contextlib.suppress(TypeError, ValueError, OverflowError, RuntimeError):
            return f"{float(value):.7g}"
    if isinstance(value, (list, tuple)) and 0 < len(value) <= SHOWN_GROUPS:
        parts = [text for item in value if (text := _text(item))]
        return f"({','.join(parts)})" if len(parts) == len(value) else None
    return None


def of_groups(name: str, groups: Groups) -> dict[str, str]:
    """A schedule changes `lr`, and keeps the script's value as `initial_lr`."""
    found: dict[str, list[str]] = {}
    for group in groups:
        for key, value in {**group, "lr": group.get("initial_lr", group.get("lr"))}.items():
            text = None if key in ("params", "initial_lr") else _text(value)
            if text and text not in found.setdefault(f"{name}.{key}", []):
                found[f"{name}.{key}"].append(text)
    return {key: ",".join(texts[:SHOWN_GROUPS]) for key, texts in found.items()}
