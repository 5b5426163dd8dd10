"""Keeps an error in the comparison from ending the training. No torch."""
from __future__ import annotations

import contextlib
import sys
import threading
from typing import Callable


class Guard:
    """Runs the parts of the comparison, in any thread, until one of them fails."""

    def __init__(self) -> None:
        self._off = threading.Lock()    # the first failure takes it for good

    def run(self, part: Callable[[], None]) -> None:
        if self._off.locked():
            return
        try:
            part()
        except Exception as error:
            if self._off.acquire(blocking=False):
                cause = " ".join(f"{type(error).__name__}: {error}".split())
                with contextlib.suppress(OSError, ValueError):      # stderr may be closed
                    print("viaduct: this site stops comparing its optimizers and weights, "
                          f"and the training continues ({cause})", file=sys.stderr)
