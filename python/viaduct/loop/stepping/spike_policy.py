"""Finds a loss spike in the mean losses of windows of steps. Pure.

Each site is compared with its own past, because sites may have different data.
"""
from __future__ import annotations

import dataclasses
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

WINDOW_STEPS = 10       # at least; with local steps a window ends with a round
KEPT_WINDOWS, LEAST_WINDOWS = 20, 5
HIGH_WINDOWS = 3        # in a row make a spike
DEVIATIONS, MAD_TO_DEVIATION = 6, 1.4826
LEAST_RISE = 0.1        # of the median
LEAST_SETBACK = 0.05    # of all that the run has gained; a loss near zero varies many times over
MOST_RATE_RISE = 1.5    # a higher learning rate explains a higher loss


class Window(NamedTuple):
    """Of one site."""

    loss: float
    rate: float
    phase: str      # another loop, or other trained weights, may have another loss


def _median(values: Sequence[float]) -> float:
    return sorted(values)[len(values) // 2]


Past = dict[str, list[tuple[float, float, str]]]        # by site: its windows that were not high


@dataclasses.dataclass
class Spikes:
    """Equal on all ranks. Its fields are part of a seal."""

    past: Past = dataclasses.field(default_factory=dict)
    first: dict[str, float] = dataclasses.field(default_factory=dict)       # loss, by site
    # For a past that a rollback has made too short: a loss that is surely high, and its phase.
    bars: dict[str, tuple[float, str]] = dataclasses.field(default_factory=dict)
    high_windows: int = 0
    suspect: str = ""
    strikes: int = 0

    def blame(self, shares: Mapping[str, float]) -> None:
        """At a rollback. shares: of each site's losses that were not finite. A NaN reaches the
        other sites with the gradients, so their losses show it one step later."""
        most = [site for site, share in shares.items() if share == max(shares.values())]
        suspect = most[0] if len(most) == 1 < len(shares) else ""
        self.strikes = self.strikes * (suspect == self.suspect) + bool(suspect)
        self.suspect = suspect

    def _limit(self, site: str, now: Window) -> float:
        past = self.past.get(site, [])
        losses = [loss for loss, rate, phase in past
                  if phase == now.phase and now.rate <= MOST_RATE_RISE * rate]
        if len(losses) < LEAST_WINDOWS:
            bar, phase = self.bars.get(site, (math.inf, ""))
            return bar if phase == now.phase and self.high_windows else math.inf
        median = _median(losses)
        deviation = MAD_TO_DEVIATION * _median([abs(each - median) for each in losses])
        # The newest counts too: a loss may rise slowly, as in a curriculum.
        return max(median, losses[-1]) + max(DEVIATIONS * deviation, LEAST_RISE * abs(median),
                                             LEAST_SETBACK * (self.first[site] - median))

    def see(self, windows: Mapping[str, Window]) -> str:
        """Describes a spike; or nothing. A loss that is not finite says nothing, because a
        GradScaler skips such steps. The weights show whether they did harm."""
        known = {site: each for site, each in windows.items() if math.isfinite(each.loss)}
        for site, now in known.items():
            if now.loss > (limit := self._limit(site, now)):
                self.high_windows += 1
                return (f"the loss at site {site} is {now.loss:.4g}, where at most {limit:.4g} was "
                        "expected") if self.high_windows >= HIGH_WINDOWS else ""
        for site, now in known.items():
            self.high_windows, self.bars, self.strikes = 0, {}, 0
            self.first.setdefault(site, now.loss)
            self.past[site] = [*self.past.get(site, [])[1 - KEPT_WINDOWS:], (*now,)]
        return ""

    def go_back(self, past: Past) -> None:
        """To older weights, whose loss was higher. While the bad data last, one high window is
        enough, or their end would be trained."""
        for site, windows in self.past.items():
            worst = max(self.first[site], *(loss for loss, _, _ in windows))
            self.bars.setdefault(site, (worst + abs(worst), windows[-1][2]))
        self.past, self.high_windows = dict(past), HIGH_WINDOWS - 1 if self.first else 0
