"""Where a rank's time goes. Time outside every part is the script's own. No torch."""
from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Literal

Part = Literal["sums", "seals", "link"]
spent_s: dict[Part, float] = {"sums": 0.0, "seals": 0.0, "link": 0.0}
_open: list[Part | None] = []


@contextlib.contextmanager
def part(name: Part | None) -> Iterator[None]:
    """For the script's thread; also a decorator. Only the innermost part gets the time.

    None: a wait for the script's own kernels.
    """
    began_s = time.monotonic()
    _open.append(name)
    try:
        yield
    finally:
        _open.pop()
        took_s = time.monotonic() - began_s
        if name:
            spent_s[name] += took_s
        if _open and _open[-1]:
            spent_s[_open[-1]] -= took_s
