"""Finds a site that keeps waiting for a slower one, and the batches that even it out. Pure.

Two signs must agree: one site computes for less time, and stays longer in the exchanges. A slow
link shows neither. The times are medians, because no batch size makes up for a rare evaluation.

The advice keeps the global batch, so the learning rate still fits. It changes the accumulation
first, which needs no more memory. The run changes nothing by itself, or the weights would depend on
the clock.
"""
from __future__ import annotations

import json
import statistics
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

WINDOWS = 5         # in a row, so that a start or a passing disturbance gets no advice
WAIT_SHARE_MAX = 0.1
EVEN = 0.92         # the shortest step of an advice, as a share of its longest
NEAR, FAR = range(85, 116), range(116, 801)     # percent of the present global batch
# Adapters replace these words. One that replaces SIZE or COUNT by nothing rules that advice out.
SIZE, COUNT = "the loader's batch_size", "the number of batches per run.average()"
CAUTION = " Do not compute the count of run.steps from len(loader)."


class Window(NamedTuple):
    """What one reader has measured. Times are per step."""

    compute_s: float    # the median: an evaluation does not depend on the batch
    link_s: float
    step_s: float
    steps: int
    size: int           # of a batch
    batches: int        # per step; 0: not known


class Wait(NamedTuple):
    share: float
    site: str
    awaited: str


def lasting_wait(sites: Mapping[str, Sequence[Window]]) -> Wait | None:
    """The longest. One site must both compute for less time and stay longer in the exchanges."""
    waits = []
    for site, own in sites.items():
        for awaited, other in sites.items():
            shares = [min(b.compute_s - a.compute_s, a.link_s - b.link_s) / a.step_s
                      for a, b in zip(own, other)]
            if len(shares) >= WINDOWS and min(shares) > WAIT_SHARE_MAX:
                waits.append(Wait(statistics.median(shares), site, awaited))
    return max(waits, default=None)


def _value(window: Window, what: str) -> int:
    return window.size if what == SIZE else window.batches


def _evened(now: Mapping[str, Window], ranks: Mapping[str, int], what: str,
            percents: range) -> tuple[dict[str, int], float] | None:
    """New values, and the factor of the global batch. Time is taken to grow with the samples."""
    samples = {site: each.size * each.batches * ranks[site] for site, each in now.items()}
    total = sum(samples.values())
    even_s = total / sum(samples[site] / each.compute_s for site, each in now.items())
    found = []
    for percent in percents:
        values, times_s, factor = {}, [], 0.0
        for site, each in now.items():
            old = _value(each, what)
            least = min(old, 2) if what == SIZE else 1      # batch norm needs two samples
            values[site] = max(round(old * even_s * percent / 100 / each.compute_s), least)
            times_s.append(each.compute_s * values[site] / old)
            factor += samples[site] * values[site] / old / total
        evenness = min(times_s) / max(times_s)
        if evenness >= EVEN and NEAR.start <= 100 * factor < percents.stop:
            found.append((abs(factor - 1) - evenness, values, factor))
    return min(found, key=lambda each: each[0])[1:] if found else None


def advice(sites: Mapping[str, Sequence[Window]], ranks: Mapping[str, int],
           allowed: Collection[str]) -> str:
    """Keeps the global batch if it can. Accumulation comes first, because it needs no memory."""
    now = {site: sorted(windows)[len(windows) // 2] for site, windows in sites.items()}
    if not all(each.batches and each.compute_s for each in now.values()):
        return ""
    for what, percents in ((COUNT, NEAR), (SIZE, NEAR), (COUNT, FAR)):
        if what in allowed and (found := _evened(now, ranks, what, percents)):
            values, factor = found
            usual = min(_value(each, what) for each in now.values())
            change = round(100 * (factor - 1))
            return (f"To even that out in a new run, set {what} to "
                    f'`{json.dumps(values)}.get(os.getenv("VIADUCT_SITE"), {usual})`. '
                    + (f"The global batch changes by {change:+} %." if change
                       else "The global batch stays.")
                    + " If memory is short, lower all in that ratio." * (what == SIZE) + CAUTION)
    return ""
