"""Judges a site's round of local steps from a few norms, and finds where a NaN began. Pure.

A false alarm would change what a healthy run trains. So only weights that have exploded count, and
only if nothing in the script explains that.

A limit of three times the median change would not do. Healthy runs exceed it when a schedule
restarts, or when SGD leaves a plateau.
"""
from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

MOST_GROWTH = 3.0       # of the weights' norm in one round, to the largest so far
CALM_GROWTH, CALM_ROUNDS = 1.2, 5       # before that counts; weights may begin near zero
MOST_PUSH = 2.0         # of steps times rate, to that of the newest sound round
GROSS_GROWTH = 1000.0   # more than new or loaded weights bring
MOST_STRIKES = 3        # faulty rounds in a row
LASTING_NANS = 5        # seals in a row, at all sites; a script may skip a few bad batches


class Round(NamedTuple):
    """Of the whole site. Its norms are root mean squares, so they compare with a rate."""

    norm: float         # of its trained weights
    common_norm: float
    tensors: int
    push: float         # its steps, times the sum of its learning rates


class Report(NamedTuple):
    """What a site tells the others of its round."""

    norm: float
    writes: int         # of writes.py
    fault_step: int     # after which it has found its fault, if it has one


def outliers(reports: Mapping[str, Report], grown: Collection[str]) -> list[str]:
    """Of the sites whose weights have grown, those at which no seen write explains that."""
    calm = [each for site, each in reports.items() if site not in grown]
    return [site for site in grown if calm and all(
        reports[site].writes <= each.writes and reports[site].norm > MOST_GROWTH * each.norm
        for each in calm)]


class NanOrigin:
    """With synchronous steps, a NaN shows in its own site's loss one step before the others'."""

    def __init__(self) -> None:
        self.text = ""      # empty: not known
        self._spread_seals = 0

    def hear(self, step: int, losses: Collection[tuple[str, float]]) -> bool:
        """Of the readers, each with its site. True once, when that NaN has come to stay."""
        sites = {site for site, _ in losses}
        bad = {site for site, loss in losses if not math.isfinite(loss)}
        if bad != sites:
            self._spread_seals = 0
            self.text = (f"In step {step}, the loss was NaN or infinite only at site "
                         f"{' and '.join(sorted(bad))}. Check the data and GPUs there, and resume "
                         "with `train.on_spike: rollback`") if bad else ""
        elif bad and self.text:
            self._spread_seals += 1
            return self._spread_seals == LASTING_NANS
        return False


@dataclasses.dataclass
class Record:
    """Its fields are part of a seal."""

    fault: str = ""     # of the open round
    fault_step: int = 0
    is_beyond_mending: bool = False
    strikes: int = 0
    calm_rounds: int = 0
    tensors: int = 0
    push: float = 0.0
    largest_norm: float = 0.0

    def has_exploded(self, now: Round) -> bool:
        """Weights may pass through zero, and a script may load earlier ones. Adam moves each
        by up to its rate in a step, however small it is."""
        most = MOST_GROWTH * max(now.common_norm, self.largest_norm) + max(now.push, self.push)
        if now.norm > GROSS_GROWTH * max(most, 1):
            return True
        return (self.calm_rounds >= CALM_ROUNDS and now.tensors == self.tensors
                and now.push <= MOST_PUSH * self.push and now.norm > most)

    def note_sound(self, now: Round) -> None:
        is_calm = now.tensors == self.tensors and now.norm < CALM_GROWTH * now.common_norm
        self.calm_rounds = self.calm_rounds + 1 if is_calm else 0
        self.tensors, self.push = now.tensors, now.push
        self.largest_norm = max(self.largest_norm, now.common_norm, now.norm)

    def note_merge(self, has_failed: bool, another_has_passed: bool) -> None:
        """If all sites fail, the cause is not in this one."""
        self.strikes = self.strikes + another_has_passed if has_failed else 0

    @property
    def is_last_strike(self) -> bool:
        return self.strikes + 1 >= MOST_STRIKES
