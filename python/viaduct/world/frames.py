"""Reads the stacks of a program's threads."""
from __future__ import annotations

import gc
import sys
from types import FrameType


def of_threads() -> dict[int, FrameType]:
    """Returns sys._current_frames(). In Python 3.11, a collection inside that call can deadlock."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return sys._current_frames()
    finally:
        if was_enabled:
            gc.enable()
