"""What the proxy has counted for one version, read from its Prometheus text. No I/O."""
from __future__ import annotations

import math
import re
from collections.abc import Mapping
from dataclasses import dataclass, field

_LINE = re.compile(r"^traefik_service_request_duration_seconds_bucket\{(.*)\} (\S+)$", re.MULTILINE)
_LABEL = re.compile(r'(\w+)="([^"]*)"')


@dataclass(frozen=True)
class Traffic:
    """buckets: successful requests that took at most so many seconds."""

    errors: int = 0
    buckets: Mapping[float, int] = field(default_factory=dict)

    @property
    def successes(self) -> int:
        return self.buckets.get(math.inf, 0)

    @property
    def requests(self) -> int:
        return self.successes + self.errors

    def since(self, start: Traffic) -> Traffic:
        return Traffic(self.errors - start.errors,
                       {le: n - start.buckets.get(le, 0) for le, n in self.buckets.items()})

    def quantile_ms(self, share: float) -> float:
        """Interpolated inside its bucket, as Prometheus does."""
        rank, lower, below = share * self.successes, 0.0, 0
        for le, count in sorted(self.buckets.items()):
            if count >= rank and count > below and le < math.inf:
                return 1e3 * (lower + (le - lower) * (rank - below) / (count - below))
            lower, below = (le if le < math.inf else lower), count
        return 1e3 * lower


def traffic_of(metrics: str, service: str) -> Traffic:
    errors = 0
    buckets: dict[float, int] = {}
    for text, value in _LINE.findall(metrics):
        labels = dict(_LABEL.findall(text))
        if labels["service"] != f"{service}@file":
            continue
        le, count = float(labels["le"]), int(float(value))
        if int(labels["code"]) < 400:
            buckets[le] = buckets.get(le, 0) + count
        elif le == math.inf:
            errors += count
    return Traffic(errors, buckets)
