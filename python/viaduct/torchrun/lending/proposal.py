"""Tells the user of a site that idles, in a run without lending.

Each site's first rank sends rank 0 the times of some early steps. Nobody waits for that message.
"""
from __future__ import annotations

import contextlib
import json
import os
import time
from typing import Any, Callable

from ...common.messages.mail import Mail, WorldLost
from ...common.messages.place import Place
from .. import channel
from ..gradients import callers
from ..step_times import link_clock
from . import idling, lightning, models, trainer
from .steps import Training
from .wishes import KEY, Obstacle

MESSAGE = b"idling"
WARM_STEPS, MEASURED_STEPS = 3, 8
AWAITED_STEPS = 1000    # with local steps, a slow site may be a round behind


def _framework() -> tuple[Training | None, Obstacle | None]:
    """Finds the loop that makes the present step."""
    for frame in callers.frames():
        where = frame.f_globals.get("__name__", ""), frame.f_code.co_name
        if where == ("transformers.trainer", "_inner_training_loop"):
            found: Any = frame.f_locals["self"]
            return trainer.training(found), trainer.obstacle(found, frozenset())
        if where[0].endswith(".loops.fit_loop") and where[1] == "run":
            found = frame.f_locals["self"].trainer
            return lightning.training(found), lightning.obstacle(found, frozenset())
    return None, None


def _advice(place: Place, found: idling.Idling) -> str:
    training, obstacle = _framework()
    other_way = "Equally fast GPUs at all sites would help"
    if not training:
        return (f"{other_way}. So would a Hugging Face Trainer or Lightning, which can lend "
                f"micro-batches with {KEY}")
    if obstacle := obstacle or models.obstacle(training.model, place, frozenset()):
        return (f"The program cannot lend micro-batches: {obstacle.why}. " + (
            f"{obstacle.instead}. Then set `{KEY}: auto`" if obstacle.instead else other_way))
    if share := idling.gain(found, training.shape(place)):
        return (f"With `{KEY}: auto`, the slower site would lend micro-batches, and a step would "
                f"take about {share:.0%} less time. Samples then cross the link")
    return (f"Accumulate more and smaller micro-batches in a step than {training.size}. With "
            f"`{KEY}: auto`, the slower site can then lend some")


class Proposal:
    def __init__(self, place: Place, mail: Callable[[], Mail]) -> None:
        self._place, self._mail, self._pid = place, mail, os.getpid()
        self._clocks: list[tuple[float, float]] = []
        self._sites: dict[int, idling.Times] = {}
        self._left = WARM_STEPS + MEASURED_STEPS + (0 if place.rank else AWAITED_STEPS)

    def after_step(self) -> None:
        if not self._left or os.getpid() != self._pid:
            return
        self._left -= 1
        with contextlib.suppress(WorldLost):
            if len(self._clocks) < WARM_STEPS + MEASURED_STEPS:
                self._measure()
            else:
                self._collect()

    def _measure(self) -> None:
        now_s = time.monotonic()
        self._clocks.append((now_s - link_clock.spent_ns() / 1e9, now_s))
        if len(self._clocks) == WARM_STEPS + MEASURED_STEPS:
            own = idling.Times(*([after - before for before, after in zip(clock, clock[1:])]
                                 for clock in zip(*self._clocks[WARM_STEPS - 1:])))
            self._sites[self._place.site] = own
            if self._place.rank:
                self._mail().send([0], MESSAGE, json.dumps(own).encode(), urgent=True)

    def _collect(self) -> None:
        place, sites = self._place, range(len(self._place.sites))
        for site in sites:
            if site not in self._sites and (
                    said := self._mail().take(place.ranks_of(site)[0], MESSAGE, 0)):
                self._sites[site] = idling.Times(*json.loads(said[1]))
        if len(self._sites) < len(sites):
            return
        self._left = 0
        if found := idling.find([self._sites[site] for site in sites]):
            advice = "Equally fast GPUs at all sites would help"
            with contextlib.suppress(Exception):    # another version of a framework
                advice = _advice(place, found)
            channel.notice("site_idles", (
                f"site {place.sites[found.fast].name} idles for about {found.share:.0%} of each "
                f"step, because site {place.sites[found.slow].name} needs longer for its part. "
                f"{advice}."))
