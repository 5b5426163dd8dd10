"""The decisions about a version in a server. No I/O.

A replay has few samples, so it fails only if the difference is statistically significant. A canary
counts as slow only after two measurements, because one stall delays all open requests.
"""
from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from .replay import Replay
from .settings import MIB
from .traffic import Traffic

ERROR_SHARE = 0.01
NOISE_MS = 20
ANSWER_S = 20
# Quantile of the latency, and the requests that both versions need for it.
QUANTILES = ((0.5, 30), (0.99, 500))


class Verdict(NamedTuple):
    """outcome: passed, failed, unknown or unmeasured, as cli/models/models_python.c reads them."""

    outcome: str
    text: str

    @property
    def failed(self) -> bool:
        return self.outcome in ("failed", "unknown")


def quality(champion: Replay, canary: Replay, max_drop: float, other: str = "champion") -> Verdict:
    """Fails on a loss that is beyond max_drop and more than chance.

    The comparison of the files has used the whole evaluation. This small one looks for damage
    that shows only in the server, so doubt does not count against the canary.
    """
    if not champion.values:
        return Verdict("unmeasured", f"{len(canary.latencies_ms)} replayed requests had no error")
    if len(canary.values) != len(champion.values):
        return Verdict("failed", f"{len(canary.values)} replayed samples could be scored, and "
                                 f"{len(champion.values)} of the champion")
    # As in the gate, a loss of log probability counts as a share of the champion's.
    scale = -statistics.fmean(champion.values) if champion.metric == "perplexity" else 1
    drops = [(old - new) / max(scale, 1e-12) for old, new in zip(champion.values, canary.values)]
    drop = statistics.fmean(drops)
    chance = 1.75 * statistics.stdev(drops) / math.sqrt(len(drops)) if len(drops) > 1 else 0
    return Verdict("failed" if drop > max_drop and drop > chance else "passed",
                   f"replayed {champion.metric} {canary.score:.4f}, {other} {champion.score:.4f}")


def errors(champion: Traffic, canary: Traffic) -> Verdict:
    """Bad requests fail at both versions, so only an excess counts."""
    expected = canary.requests * champion.errors / max(champion.requests, 1)
    allowed = expected + max(3 * math.sqrt(expected) + 1, ERROR_SHARE * canary.requests)
    return Verdict("failed" if canary.errors > allowed else "passed",
                   f"{canary.errors} errors in {canary.requests} requests, champion "
                   f"{champion.errors} in {champion.requests}")


def latency(champion: Traffic, canary: Traffic, max_slowdown: float) -> Verdict:
    verdict = Verdict("unmeasured", "too few requests to compare latency")
    for share, needed in QUANTILES:
        if min(champion.successes, canary.successes) < needed:
            break
        old, new = champion.quantile_ms(share), canary.quantile_ms(share)
        text = f"p{100 * share:.0f} {new:.0f} ms, champion {old:.0f} ms"
        if new > max(max_slowdown * old, old + NOISE_MS):
            return Verdict("failed", text)
        verdict = Verdict("passed", text)
    return verdict


class Watch:
    """The traffic of one server during a rollout. All counts are the proxy's totals.

    One stall of a busy machine delays all open requests of a server. So a slow canary fails only
    when the requests after the first finding show it again.
    """

    def __init__(self, champion: Traffic, canary: Traffic, max_slowdown: float) -> None:
        self._start = self._window = champion, canary
        self._max_slowdown = max_slowdown
        self._errors = errors(Traffic(), Traffic())
        self._latency = latency(Traffic(), Traffic(), max_slowdown)
        self._needed = 0        # requests of each version that settle the doubt

    @property
    def doubt(self) -> bool:
        return self._latency.failed

    def look(self, champion: Traffic, canary: Traffic) -> Verdict:
        """Fails if the canary must go now."""
        self._errors = errors(champion.since(self._start[0]), canary.since(self._start[1]))
        if self._errors.failed:
            return self._errors
        old, new = champion.since(self._window[0]), canary.since(self._window[1])
        found = latency(old, new, self._max_slowdown)
        if found.failed and self.doubt:
            return found
        requests = min(old.successes, new.successes)
        if found.failed:
            self._window = champion, canary
            self._needed = max(needed for _, needed in QUANTILES if needed <= requests)
        if found.failed or requests >= self._needed:
            self._latency = found
        return self._errors

    def verdict(self) -> Verdict:
        """At the end. A doubt that no later traffic has settled counts against the canary."""
        return self._latency if self.doubt else Verdict(
            self._errors.outcome, f"{self._errors.text}; {self._latency.text}")


def patience_s(champion: Traffic, replayed_ms: Sequence[float] = ()) -> float:
    """A canary that takes longer for one sample hangs. In a busy server, each request waits."""
    return max(ANSWER_S, 3 * max([champion.quantile_ms(0.99), *replayed_ms]) / 1e3)


def quantile(values: Sequence[float], share: float) -> float | None:
    return sorted(values)[math.ceil(share * len(values)) - 1] if values else None


def limits(measured: Mapping[str, Any], allowed: Mapping[str, float]) -> Verdict:
    """A limit on something that was not measured is not met."""
    have = {"p50_ms": measured["p50_ms"], "p99_ms": measured["p99_ms"],
            "memory_mib": measured["memory_bytes"] / MIB,
            "min_accuracy": measured["score"] if measured["metric"] == "accuracy" else None,
            "max_perplexity": measured["score"] if measured["metric"] == "perplexity" else None}
    outcome, parts = "passed", []
    for key, value in have.items():
        name, limit = key.removeprefix("min_").removeprefix("max_"), allowed.get(key)
        if value is None and limit is not None:
            outcome = "failed" if outcome == "failed" else "unknown"
            parts.append(f"{name} could not be measured")
        elif value is not None and limit is not None:
            met = value >= limit if key.startswith("min_") else value <= limit
            outcome = outcome if met else "failed"
            parts.append(f"{name} {value:.4g} ({'within' if met else 'misses'} {limit:g})")
        elif value is not None:
            parts.append(f"{name} {value:.4g}")
    return Verdict(outcome, f"in {measured['server']}: {', '.join(parts)}")
