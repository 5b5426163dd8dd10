"""Lets TRL's SFT and DPO lend. They gather their training metrics in each micro-batch.

Ranks that compute unequally many cannot do that, so they add up their own ones before a log.
"""
from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterator
from typing import Any

import torch

from ...common.messages.place import Place
from .. import channel
from ..gradients.small_calls.trl_logs import NAMES, TOKENS
from .steps import standing_in

Original = Callable[..., Any]
MODULES = "trl.trainer.sft_trainer", "trl.trainer.dpo_trainer"
STATE = frozenset(("_metrics", "_total_train_tokens"))


def is_used(trainer: Any) -> bool:
    return any(kind.__module__ in MODULES for kind in type(trainer).__mro__)


class _Metrics:
    def __init__(self, trainer: Any) -> None:
        self._trainer, self._is_in_batch = trainer, False
        self._summed_tokens = trainer._total_train_tokens

    def step(self, original: Original, *arguments: Any, **keywords: Any) -> Any:
        self._is_in_batch = True
        try:
            return original(*arguments, **keywords)
        finally:
            self._is_in_batch = False

    def gather(self, original: Original, tensor: Any, *arguments: Any, **keywords: Any) -> Any:
        """Skips TRL's gathers in a micro-batch. A call of other code crosses, and is refused."""
        frame: Any = inspect.currentframe()
        caller = frame.f_back.f_back.f_globals["__name__"]      # behind standing_in()
        if self._is_in_batch and caller in MODULES:
            return torch.atleast_1d(tensor)
        return original(tensor, *arguments, **keywords)

    def log(self, original: Original, *arguments: Any, **keywords: Any) -> Any:
        """Adds up the metrics where all ranks meet anyway. A callback may stop at some metric."""
        control = self._trainer.control
        if control.should_log or control.should_evaluate or control.should_training_stop:
            self._add_up()
        return original(*arguments, **keywords)

    def _add_up(self) -> None:
        trainer, metrics = self._trainer, self._trainer._metrics["train"]
        own = {name: [sum(metrics.get(name, ())), len(metrics.get(name, ()))] for name in NAMES}
        own[TOKENS][0] = trainer._total_train_tokens - self._summed_tokens
        ranks = trainer.accelerator.gather(torch.tensor(
            [list(own.values())], dtype=torch.float64, device=trainer.args.device))
        sums = dict(zip(own, ranks.sum(0).tolist()))
        self._summed_tokens += round(sums[TOKENS][0])
        trainer._total_train_tokens = self._summed_tokens
        for name, (total, count) in sums.items():
            if count:       # they keep their weight in a later mean, if no log follows now
                metrics[name] = ([self._summed_tokens] if name == TOKENS
                                 else [total / count] * max(1, round(count / len(ranks))))


@contextlib.contextmanager
def metrics_of_rank(trainer: Any, place: Place) -> Iterator[None]:
    if not is_used(trainer):
        yield
        return
    if not place.rank:
        channel.notice("lend/metrics", "with lending, TRL's training metrics are means over all "
                       "micro-batches. Those that TRL takes over the tokens of all ranks, such as "
                       "mean_token_accuracy, then differ a little. The loss does not.")
    metrics = _Metrics(trainer)
    with (standing_in(trainer, "training_step", metrics.step),
          standing_in(trainer, "_maybe_log_save_evaluate", metrics.log),
          standing_in(trainer.accelerator, "gather", metrics.gather),
          standing_in(trainer.accelerator, "gather_for_metrics", metrics.gather)):
        yield
