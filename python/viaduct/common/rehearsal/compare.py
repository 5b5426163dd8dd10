"""Compares a value of two trainings, up to rounding. Pure.

A value is a list with one number, or with the norm and the sketch of tensors.
"""
from __future__ import annotations

import math
from collections.abc import Sequence

# Relative errors. The coarse one is for 16-bit types, and for GPUs and FSDP, which may hide them.
FINE, COARSE = 1e-4, 3e-2


def error_of(one: Sequence[float], other: Sequence[float], floor: float = 0.0) -> float:
    """Gives the distance of two values, relative to the larger one but at least to `floor`."""
    if len(one) != len(other):
        return math.inf
    if not math.isfinite(one[0]) or not math.isfinite(other[0]):    # as under a loss scaler
        return math.inf if math.isfinite(one[0]) or math.isfinite(other[0]) else 0.0
    return math.dist(one, other) / (max(abs(one[0]), abs(other[0]), floor) or 1.0)


def texts_of(expected: Sequence[float], found: Sequence[float], digits: int = 6) -> tuple[str, str]:
    """Describes two values that differ. An empty one is missing."""
    one, other = ("norm " * (len(each) > 1) + f"{each[0]:.{digits}g}" if each else "none"
                  for each in (expected, found))
    if len(expected) == len(found) > 1:
        distance = max(abs(expected[0] - found[0]), math.dist(expected[1:], found[1:]))
        other += f", at a distance of about {distance:.2g}"
    return one, other
