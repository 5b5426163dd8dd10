"""Where a rank's time goes. Time outside every part is the script's own. No torch.

Only the host's clock is read, so measuring never waits for a GPU.
"""
from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Literal, NamedTuple

Part = Literal["sums", "seals", "link"]
spent_s: dict[Part, float] = {"sums": 0.0, "seals": 0.0, "link": 0.0}
_open: list[Part | None] = [None]
_charged_s = 0.0    # spent_s has the time up to here


class Times(NamedTuple):
    compute_s: float
    sums_s: float
    seals_s: float
    link_s: float

    def since(self, earlier: Times) -> Times:
        return Times(*(max(now - then, 0.0) for now, then in zip(self, earlier)))


def _charge() -> None:
    global _charged_s
    before_s, _charged_s = _charged_s, time.monotonic()
    if name := _open[-1]:
        spent_s[name] += _charged_s - before_s


@contextlib.contextmanager
def part(name: Part | None) -> Iterator[None]:
    """For the script's thread; also a decorator. Only the innermost part gets the time.

    None: a wait for the script's own kernels.
    """
    _charge()
    _open.append(name)
    try:
        yield
    finally:
        _charge()
        _open.pop()


def read() -> Times:
    """Only the difference of two readings has a meaning."""
    _charge()
    return Times(_charged_s - sum(spent_s.values()), *spent_s.values())
