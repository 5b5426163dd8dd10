"""Tells the run what this rank trains with, and the user which settings have no effect."""
from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch.utils.data import default_convert

from ...common.native.link import Link
from ...consistency import data_survey, facts
from ...consistency.metric_names import MetricNames
from .. import seeds
from ..data.loader import Loader
from ..data.options import LOOKAHEAD, Recipe
from ..mixture import Mixture
from ..state.capture import State
from ..sync.gradients.grad_hooks import flat
from . import own_data

LOADERS_MAX = 10
DEFAULT_SEED = 1        # of the spec
RANKS_MAX = 512


class Agreement:
    """Nothing here is collective, and nothing changes the training."""

    def __init__(self, link: Link, *, state: State, named: Mapping[str, object],
                 loaders: Sequence[Loader], seed: int) -> None:
        self._link, self._state, self._named = link, state, named
        self._loaders, self._seed = loaders, seed
        self.metrics = MetricNames(self._notice)
        self._surveyed = 0
        self._own: set[str] = set()
        self._looped = False
        facts.tell_program(self._notice)

    def _notice(self, kind: str, text: str) -> None:
        self._link.notice(kind, 0, text)        # with one step, a restart does not repeat it

    def loop_begins(self, leads: bool) -> None:
        """Before anything is restored, when the script has made its loaders and named its state.

        leads: this is the first rank of the first site.
        """
        for number in range(self._surveyed, min(len(self._loaders), LOADERS_MAX)):
            if isinstance(loader := self._loaders[number], Mixture):
                loader.survey(self._notice)
                continue
            self._check_options(self._loaders[number].recipe)
            if data_survey.is_wanted():
                self._survey(number, self._loaders[number].recipe)
        self._surveyed = len(self._loaders)
        if not self._looped and leads:
            self._check_seed()
        self._state.note_first_values(self._seed)
        self._looped = True

    def _survey(self, number: int, recipe: Recipe) -> None:
        if recipe.shards:
            data_survey.tell(self._notice, number, data_survey.of_shards(recipe.shards))
        if recipe.is_stream:        # the loader compares its rows
            return
        # A worker process changes only its own copy of what `state` names.
        named = () if recipe.workers else set(map(id, flat(list(self._named.values()))))
        batched = recipe.batch_size is not None or recipe.chooses_batches
        collate = recipe.collate if batched and recipe.collate is not default_convert else None
        survey = data_survey.of_samples(recipe.dataset, collate, named)
        if id(recipe.dataset) in named or id(recipe.collate) in named:
            survey = data_survey.Survey(survey.facts)
        data_survey.tell(self._notice, number, survey)

    def own_loader(self, loader: object, world_size: int) -> None:
        """At each run.batches(loader)."""
        name = own_data.name_of(loader, self._named)
        if name and name not in self._own and data_survey.is_wanted():
            self._own.add(name)
            own_data.tell(self._notice, name, loader, self._named, world_size)

    def _check_options(self, recipe: Recipe) -> None:
        if not recipe.shards and recipe.lookahead != LOOKAHEAD:
            self._notice("unused_option", "lookahead of run.loader has no effect, because these "
                         "data are no stream of shards. Use num_workers and prefetch_factor")
        if recipe.is_stream and not recipe.shards and recipe.workers > 1:
            self._notice("unused_option", f"run.loader uses one worker process instead of "
                         f"{recipe.workers}, because each would have to read the whole stream. "
                         "To use more, pass the files as viaduct.Shards")

    def _check_seed(self) -> None:
        seed = self._seed
        # A script may add its rank to VIADUCT_SEED.
        if seed != DEFAULT_SEED and seeds.is_scripts(RANKS_MAX) and (
                not 0 <= torch.initial_seed() - seed <= RANKS_MAX):
            self._notice("script_seed_counts", (
                f"train.seed is {seed}, but the script seeds PyTorch itself. Its seed counts for "
                "the first weights and for dropout, and train.seed only for loaders without a "
                "seed. To follow the spec, take the seed from the variable VIADUCT_SEED"))
