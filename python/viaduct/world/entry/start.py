"""What hook/sitecustomize.py does in each Python process of the program. No torch."""
from __future__ import annotations

import os
from types import ModuleType

from ...imports import after_import
from ..place import VARIABLE


def _install(_torch: ModuleType) -> None:
    from .. import rank
    rank.install()


def refuse_join() -> None:
    raise RuntimeError("The program calls viaduct.join. Set `parallel: script` in the spec.")


def hook() -> None:
    if VARIABLE in os.environ:
        after_import("torch", _install)
