"""How much shared memory a rank may take beyond its two seals. No torch."""
from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

PROC, CGROUPS = Path("/proc"), Path("/sys/fs/cgroup")
# By controller, for cgroups of version 2 and 1: the limit, the use, and the cache within that.
NAMES = {"": ("memory.max", "memory.current", "(?:in)?active_file"),
         "memory": ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_(?:in)?active_file")}


def _number(path: Path, pattern: str) -> int:
    """The sum of the lines whose names match."""
    return sum(map(int, re.findall(rf"^{pattern}:?\s+(\d+)", path.read_text(), re.MULTILINE)))


def _below_limits_bytes() -> Iterator[int]:
    """Slurm and Kubernetes kill a job at its limit, however much the machine has."""
    for line in (PROC / "self/cgroup").read_text().splitlines():
        _, controller, own = line.split(":", 2)
        if controller not in NAMES:
            continue
        limit, used, cache = NAMES[controller]
        inner = Path(own.lstrip("/"))
        for folder in (CGROUPS / controller / each for each in (inner, *inner.parents)):
            try:
                yield (int((folder / limit).read_text()) - int((folder / used).read_text())
                       + _number(folder / "memory.stat", cache))
            except (OSError, ValueError):       # this level has no limit
                continue


def spare_bytes(folder: str | None, local_ranks: int) -> int:
    """Half of this rank's share of what stays free when the ranks need the most. 0 if unknown.

    folder: of shared memory; None for the rank's own memory.
    """
    try:
        status = PROC / "self/status"
        peak_bytes = 1024 * (_number(status, "VmHWM") - _number(status, "VmRSS"))
        free_bytes = min([1024 * _number(PROC / "meminfo", "MemAvailable"), *_below_limits_bytes()])
        file_bytes = free_bytes if folder is None else shutil.disk_usage(folder).free
        return max(0, min(free_bytes // local_ranks - peak_bytes, file_bytes // local_ranks)) // 2
    except OSError:
        return 0
