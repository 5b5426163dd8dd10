"""Measures how fast the sites compute, and tells the user once how to even them out.

About once a minute, each reader adds its times to a note. They decide nothing about the training,
so no seal keeps them.
"""
from __future__ import annotations

import collections
import statistics
from collections.abc import Iterable, Mapping

from ....common import timing
from ....common.settings import Settings
from ...data.loader import Loader
from ...data.portions import site_of
from ...notices import Notices
from ..notes import ReaderFields
from . import balance_policy
from .balance_policy import COUNT, SIZE, WINDOWS, Window

WINDOW_S, WINDOW_STEPS = 60.0, 8    # at least


class Balance:
    def __init__(self, settings: Settings, loaders: Iterable[Loader], notices: Notices) -> None:
        self._settings, self._loaders, self._notices = settings, loaders, notices
        self.begin_again()

    def begin_again(self) -> None:
        """With other sites or machines."""
        self._first: tuple[int, timing.Times] | None = None     # of the window, with its step
        self._last: tuple[int, timing.Times] | None = None
        self._compute_s: list[float] = []
        self._portions: list[tuple[int, int]] = []
        self._heard: dict[str, list[Window]] = {}
        self._is_told = False

    def tell(self, step: int, fields: ReaderFields) -> None:
        """Adds to a note that commits samples."""
        if self._last and step <= self._last[0]:
            return
        now = timing.read()
        last, self._last = self._last, (step, now)
        if not (last and self._first):
            self._first = self._last
            return
        self._compute_s.append((now.compute_s - last[1].compute_s) / (step - last[0]))
        self._portions.append(_portion(fields, step - last[0]))
        steps, whole_s = step - self._first[0], sum(now) - sum(self._first[1])
        if steps >= WINDOW_STEPS and whole_s >= WINDOW_S:
            fields["speed"] = Window(
                statistics.median_low(self._compute_s), now.since(self._first[1]).link_s / steps,
                whole_s / steps, steps, *statistics.mode(self._portions))
            self._first, self._compute_s, self._portions = self._last, [], []

    def hear(self, readers: Mapping[str, ReaderFields]) -> None:
        """On one rank of the run."""
        news = [name for name, each in readers.items() if "speed" in each]
        if self._is_told or not news:
            return
        for name in news:
            self._heard[name] = [*self._heard.get(name, ()),
                                 Window(*readers[name]["speed"])][-WINDOWS:]
        if any(len(self._heard.get(name, ())) < WINDOWS for name in readers):
            return
        # A site is as fast as its slowest rank.
        sites = {site_of(name): self._heard[name] for name in sorted(
            readers, key=lambda name: (site_of(name), sorted(self._heard[name])[WINDOWS // 2]))}
        if not (wait := balance_policy.lasting_wait(sites)):
            return
        advice = balance_policy.advice(sites, collections.Counter(map(site_of, readers)),
                                       self._allowed())
        if advice and self._settings.batch:
            advice += " Remove train.batch from the spec."
        minutes = sum(each.step_s * each.steps for each in sites[wait.site]) / 60
        self._is_told = True
        self._notices.tell("sites_unequal", (
            f"site {wait.site} has waited for site {wait.awaited} during {100 * wait.share:.0f} % "
            f"of the last {minutes:.0f} minutes. "
            + (advice or "Viaduct cannot name a batch per site for this script.")
            + " See docs/manual/own-loop-slow-links.md"))

    def _allowed(self) -> list[str]:
        """What may differ between the sites of this run."""
        training = [each for each in self._loaders if each.step_batches]
        if self._settings.sources or len(training) != 1:
            return []
        loader, local = training[0], self._settings.local
        may = {SIZE: loader.batch_size and not getattr(loader.dataset, "orders_by_batch_size", 0),
               # Only the end of the first round shows the accumulation, which can be too late.
               COUNT: not local or local.growth}
        return [what for what in may if may[what] and self._notices.reworded(what)]


def _portion(fields: ReaderFields, steps: int) -> tuple[int, int]:
    """The size of a batch, and the batches per step."""
    for note in fields["loaders"]:
        size, batches = note.get("portion", (0, 0))
        if batches:     # of the newest step, which is short at the end of an epoch
            return size, max(batches, round(fields["taken"] / steps / size) if size > 1 else 0)
    return 0, 0
