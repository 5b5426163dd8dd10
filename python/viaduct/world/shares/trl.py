"""Lets TRL's SFT and DPO lend. They gather their training metrics in each micro-batch.

Ranks that compute unequally many cannot do that, so each rank logs those of its own micro-batches.
"""
from __future__ import annotations

import contextlib
import inspect
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch

from ...common.messages.place import Place
from .. import channel
from .steps import standing_in

Original = Callable[..., Any]
VERSIONS = ("1.20.",)
MODULES = "trl.trainer.sft_trainer", "trl.trainer.dpo_trainer"
STATE = frozenset(("_metrics", "_total_train_tokens"))


def is_used(trainer: Any) -> bool:
    return any(kind.__module__ in MODULES for kind in type(trainer).__mro__)


def is_tested(kind: type) -> bool:
    return kind.__module__ in MODULES and sys.modules["trl"].__version__.startswith(VERSIONS)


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
        """A call of any other code crosses the link, and is refused."""
        frame: Any = inspect.currentframe()
        caller = frame.f_back.f_back.f_globals["__name__"]      # behind standing_in()
        if self._is_in_batch and caller in MODULES:
            return torch.atleast_1d(tensor)
        return original(tensor, *arguments, **keywords)

    def log(self, original: Original, *arguments: Any, **keywords: Any) -> Any:
        """Adds up the ranks' tokens where all ranks meet anyway, so that count stays exact."""
        trainer, control = self._trainer, self._trainer.control
        if control.should_log or control.should_evaluate or control.should_training_stop:
            own = torch.tensor(trainer._total_train_tokens - self._summed_tokens,
                               device=trainer.args.device)
            self._summed_tokens += int(trainer.accelerator.gather(own).sum())
            trainer._total_train_tokens = self._summed_tokens
            if "num_tokens" in trainer._metrics["train"]:
                trainer._metrics["train"]["num_tokens"] = [self._summed_tokens]
        return original(*arguments, **keywords)


@contextlib.contextmanager
def metrics_of_rank(trainer: Any, place: Place) -> Iterator[None]:
    if not is_used(trainer):
        yield
        return
    if not place.rank:
        channel.notice("lend/metrics", "with lending, TRL's training metrics describe only the "
                       "micro-batches that rank 0 computes. The loss, num_tokens and evaluations "
                       "cover all ranks.")
    metrics = _Metrics(trainer)
    with (standing_in(trainer, "training_step", metrics.step),
          standing_in(trainer, "_maybe_log_save_evaluate", metrics.log),
          standing_in(trainer.accelerator, "gather", metrics.gather),
          standing_in(trainer.accelerator, "gather_for_metrics", metrics.gather)):
        yield
