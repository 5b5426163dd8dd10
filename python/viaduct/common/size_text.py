"""Writes a number of bytes for people, as lib/base/text/size_text.h does."""
from __future__ import annotations

import math

UNITS = "B", "kB", "MB", "GB", "TB", "PB"


def size_text(size_bytes: float) -> str:
    """Returns a text such as "512 B" or "1.2 GB", or "-" if the size is not finite."""
    size, unit = size_bytes, 0
    # No size may be rounded up to 1000 of its unit.
    while size >= (999.95 if unit else 999.5) and unit + 1 < len(UNITS):
        size, unit = size / 1e3, unit + 1
    return f"{size:.{min(unit, 1)}f} {UNITS[unit]}" if math.isfinite(size) else "-"
