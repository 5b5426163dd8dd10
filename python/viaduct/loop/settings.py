"""Answers an own loop's questions about its spec, and about a rehearsal."""
from __future__ import annotations

import json
import os
from typing import Any

from ..common.settings import from_environment


def may_read(source: str) -> bool:
    """Does what `run.may_read` does, for a script whose framework joins the run later.

    Args:
        source: A name in `data.sources`.

    Returns:
        Whether this process may open that source. True outside a run.

    Example:
        ```python
        eval_dataset = {"notes": open_notes("test") if viaduct.may_read("notes") else []}
        ```
    """
    if not os.environ.get("VIADUCT_LOOP"):
        return True
    settings, phase = from_environment(), os.environ.get("VIADUCT_PHASE")
    for each in settings.sources:
        if each.name == source:
            return not each.residency if phase == "export" else each.permits(
                settings.home if phase else settings.site)
    if not os.environ.get("VIADUCT_REHEARSAL"):     # it has only the sources of its machine
        raise ValueError(f"viaduct.may_read: data.sources of the spec has no '{source}'.")
    return False


def rehearsal_orders() -> dict[str, Any]:
    """Of `viaduct rehearse` or a drill; else empty."""
    return dict(json.loads(os.environ.get("VIADUCT_REHEARSAL") or "{}"))


def rehearsal_folder() -> str | None:
    """Under `viaduct rehearse`: for a framework's checkpoints, which must not replace real ones."""
    return rehearsal_orders().get("output")


def check_agrees(key: str, of_spec: int | None, of_script: int | None, script: str) -> None:
    """script: what it does, as the end of a sentence."""
    if of_spec is not None and of_spec != of_script:
        raise ValueError(f"train.{key} of the spec is {of_spec}, but the script {script}. With "
                         f"`parallel: script` the script decides: remove that key from the spec.")
