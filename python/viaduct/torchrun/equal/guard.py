"""Keeps an error in the comparison from ending the training. No torch."""
from __future__ import annotations

import contextlib
import sys
import threading
from typing import Callable


class Guard:
    """Runs the parts of the comparison, in any thread. An error costs only that one part."""

    def __init__(self) -> None:
        self._has_told = threading.Lock()   # the first failure takes it for good

    def run(self, part: Callable[[], None]) -> None:
        try:
            part()
        except Exception as error:
            if self._has_told.acquire(blocking=False):
                cause = " ".join(f"{type(error).__name__}: {error}".split())
                with contextlib.suppress(OSError, ValueError):      # stderr may be closed
                    print("viaduct: this site has left out a comparison of its optimizers and "
                          f"weights, and the training continues ({cause})", file=sys.stderr)
