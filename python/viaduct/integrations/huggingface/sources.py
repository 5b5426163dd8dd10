"""What data.sources asks of the logs and evaluations of the Trainer and of Accelerate."""
from __future__ import annotations

import contextlib
import functools
import json
from collections.abc import Iterable, Iterator, Mapping, Sized
from typing import TYPE_CHECKING, Any

from ... import Sources
from ...adapter import ResidencyGuard, SourceError, launch
from ..world import site_of, world

if TYPE_CHECKING:
    from transformers import Trainer, TrainingArguments

# In the names that the Trainer logs, and in those of the most usual metrics.
LOGGED_WORDS = ("train eval test loss epoch step grad_norm learning_rate runtime total_flos "
                "samples steps per_second num_input_tokens_seen model_preparation_time "
                "before_init_mem cpu gpu alloc peaked delta accuracy precision recall f1")


@functools.cache
def _tracker_guard() -> ResidencyGuard | None:
    """The run has one too, but a script can log before it joins."""
    if not launch().restricted:
        return None
    guard = ResidencyGuard()
    guard.allow_words(LOGGED_WORDS)
    return guard


def check_tracked(logs: Mapping[str, object], data_sets: Iterable[object]) -> None:
    """Before a tracker gets them, which may upload them at once."""
    guard = _tracker_guard()
    if not guard or any(isinstance(each, Sources) and "log_history" in each.shareable
                        for each in data_sets):
        return
    if not all(guard.may_leave(each) for pair in logs.items() for each in pair):
        raise SourceError("a logged value could carry samples of a restricted source to a tracker "
                          "or the Hub. Log only single numbers, under names that the script spells "
                          "out. If the logs never hold a sample, say so: "
                          'viaduct.Sources(..., shareable=["log_history"]).')


def _length(data: object) -> int | None:
    try:
        return len(data) if isinstance(data, Sized) else None
    except TypeError:
        return None


def check_prepared(data_sets: Iterable[object]) -> None:
    """Collective. Of a set that only one site has, the other sites' parts would be left out."""
    if world().run.resumed or world().in_phase:
        return
    if len(set(world().exchange(json.dumps(list(map(_length, data_sets))).encode()))) > 1:
        raise SourceError("the sites have prepared different data sets. A prepared loader divides "
                          "its samples among all sites, so each would evaluate only a part of its "
                          "own. For restricted data, use a DataLoader that is not prepared.")


def _best_metric(args: TrainingArguments) -> str:
    return "eval_" + (args.metric_for_best_model or "").removeprefix("eval_")


def _best_entry(trainer: Trainer) -> tuple[Any, int | None]:
    """The key in eval_dataset that metric_for_best_model is of, and its samples at this site."""
    data, metric = trainer.eval_dataset, _best_metric(trainer.args)
    if not isinstance(data, dict):
        return None, _length(data)
    entry = max((key for key in data if metric.startswith(f"eval_{key}_")), key=str, default=None)
    return entry, _length(data.get(entry))


def check_best_model(trainer: Trainer) -> None:
    """An entry of eval_dataset belongs to the source of its name, or else to any."""
    if not trainer.args.load_best_model_at_end or world().in_phase:
        return
    started, (entry, length) = launch(), _best_entry(trainer)
    for source in [each for each in started.sources if each.name == entry] or started.sources:
        if length == 0 and not source.waits and started.site not in source.sites:
            raise SourceError(
                f"source '{source.name}' has `away: skip`, and this site has no samples for "
                "metric_for_best_model. load_best_model_at_end would discard the steps after that "
                "source has left. Set `away: wait`, or take the metric from another entry of "
                "eval_dataset, which has the name of its source.")


def _lacks_source() -> bool:
    if world().in_phase or launch().rehearsal_folder:      # they have the sources of one machine
        return world().has_sources
    sites = set(map(site_of, world().readers))
    return any(sites.isdisjoint(each.sites) for each in launch().sources)


@contextlib.contextmanager
def unless_metric_is_away(trainer: Trainer) -> Iterator[None]:
    """Around the Trainer's use of metric_for_best_model, which needs the site with its samples."""
    try:
        yield
    except KeyError as why:
        if getattr(why.__cause__, "args", None) != (_best_metric(trainer.args),) or (
                _best_entry(trainer)[1] != 0 or not _lacks_source()):
            raise
        if not world().in_phase:
            world().hooks.notice("gather_incomplete", (
                "A source is away, and an evaluation lacks metric_for_best_model. It does not "
                "count for the best model, early stopping or the schedule."))
