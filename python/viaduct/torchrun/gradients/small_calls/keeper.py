"""Chooses the route of each small call: by the known callers, and by the entries of the spec."""
from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import torch

from ... import channel
from ...group.observers import Observer, Order, Route, observe
from ...group.timeouts.limits import local_steps
from ..meter import IN_A_ROW
from ..models import Models
from . import known, origins
from .ballots import Ballots, Streaks
from .bill import KEPT_CALLS
from .step_calls import StepCalls
from .trl_logs import TrlLogs

ByGroup = dict[tuple[int, ...], Ballots]


class Keeper(Observer):
    """Routes small calls. What one rank may see alone decides only its vote, never the route."""

    def __init__(self, models: Models, inside: Sequence[str], crossing: Sequence[str]) -> None:
        self._models, self._inside, self._crossing = models, inside, crossing
        self._ballots: ByGroup = defaultdict(Ballots)       # for the entries of the spec
        self._trainings: weakref.WeakKeyDictionary[Any, tuple[object, ByGroup]] = (
            weakref.WeakKeyDictionary())        # the newest of each trainer
        self._streaks, self._logs = Streaks(), TrlLogs()

    def route(self, ranks: Sequence[int], call: str, tensor: torch.Tensor | None) -> Route | None:
        if found := known.present():
            return self._route_known(self._ballots_of(*found)[tuple(ranks)], *found)
        if self._inside and call in KEPT_CALLS:
            origin = origins.present()
            if origin.is_among(self._inside):
                return self._route_listed(self._ballots[tuple(ranks)], origin)
        return None

    def _ballots_of(self, row: known.Known, trainer: Any) -> ByGroup:
        """Returns a training's ballots. Each votes again, so all sites also begin it together."""
        training = known.training_of(row, trainer)
        if trainer not in self._trainings or self._trainings[trainer][0] is not training:
            self._trainings[trainer] = training, defaultdict(Ballots)
        return self._trainings[trainer][1]

    def _may_vote(self, row: known.Known, trainer: Any) -> bool:
        return not (known.obstacle(trainer, self._inside)
                    or (row.kind == known.METRICS and self._logs.lacking))

    def _route_known(self, ballots: Ballots, row: known.Known, trainer: Any) -> Route | None:
        if row.kind in self._crossing:
            return None
        if not ballots.is_agreed(row.word, local_steps.made):
            if not self._may_vote(row, trainer):
                return None
            return Route(vote=ballots.vote(row.word, local_steps.made))
        if name := known.unheld_signal(self._inside):
            channel.notice("local-steps/signal", (
                f"the program handles {name}, but did not at its first step. The sites may be at "
                "different steps by now, so a save at that signal can hang. Install the handler "
                "before the training, or set `keep_global: [tokens, metrics, sigterm]` in "
                "sync.between."))
        if row.kind == known.METRICS:
            self._logs.trainers.add(trainer)
        if row.kind == known.TOKENS and not self._models.place.rank:
            channel.notice("local-steps/tokens", (
                "with local steps, the Trainer counts tokens inside each site, so that no step "
                "waits for the link. A site's gradient is the mean over its own tokens. To count "
                "over all sites, set `keep_global: [tokens]` in sync.between."))
        return Route(stays=True, fill=row.fill, is_void=row.is_void)

    def _route_listed(self, ballots: Ballots, origin: origins.Origin) -> Route | None:
        """Keeps only calls that came this way in each step. An evaluation may share a helper."""
        word = origin.mark + origin.way
        if ballots.is_agreed(word, local_steps.made):
            if not self._models.place.rank:
                channel.notice("local-steps/inside", (
                    "the calls of sync.between.keep_inside now stay inside each site, so their "
                    "results differ between the sites. They must decide no stop, save or "
                    "evaluation."))
            return Route(stays=True)
        if self._streaks.note(word, channel.steps()) < IN_A_ROW or not self._is_training():
            return None
        return Route(vote=ballots.vote(word, local_steps.made))

    def _is_training(self) -> bool:
        models = self._models.open
        return not any(rounds.is_shown for rounds in models.values()) and any(
            model.module.training or model.trains_in_eval_mode for model in models)


def attach(models: Models, inside: Sequence[str], crossing: Sequence[str]) -> None:
    """Installs the keeper. inside, crossing: sync.between.keep_inside and keep_global."""
    if not models.place.rank:
        observe(Order.STEP_CALLS, calls := StepCalls(inside, crossing))
        channel.AFTER_STEP.append(calls.after_step)
    observe(Order.KEEPER, Keeper(models, inside, crossing))
