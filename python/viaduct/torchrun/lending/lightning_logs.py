"""Holds back a LightningModule's calls of log() until the end of the step.

Each rank then repeats those of its own micro-batches in their order, whoever has computed them. So
its logs are those of torchrun, and `sync_dist` makes equally many calls on all ranks.
"""
from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch

from . import state


class Entry(NamedTuple):
    hook: str
    name: str
    value: Any
    arguments: tuple[Any, ...]
    keywords: dict[str, Any]


class Moment(NamedTuple):
    """Has what Lightning knows during a micro-batch, and needs for a log."""

    batch: Any          # whose size weighs a mean
    is_first: bool      # in its epoch
    entries: list[Entry]


def moment(trainer: Any) -> Moment:
    return Moment(trainer._results.batch, trainer._logger_connector._first_loop_iter, [])


def hold(module: Any, entries: list[Entry], original: Callable[..., None], name: str, value: Any,
         *arguments: Any, **keywords: Any) -> None:
    """Stands in for log(). A metric of torchmetrics has its own state, and passes."""
    if state.is_metric(value):
        original(name, value, *arguments, **keywords)
        return
    if isinstance(value, torch.Tensor):
        value = value.detach().clone()
    entries.append(Entry(module._current_fx_name, name, value, arguments, keywords))


def repeat(trainer: Any, moments: Iterable[Moment]) -> None:
    """Makes the held calls of log() in their order. The last moment is the present one."""
    module, results = trainer.lightning_module, trainer._results
    connector, hook = trainer._logger_connector, module._current_fx_name
    for each in moments:
        results.batch, results.batch_size = each.batch, None
        connector._first_loop_iter = each.is_first
        for entry in each.entries:
            module._current_fx_name = entry.hook
            module.log(entry.name, entry.value, *entry.arguments, **entry.keywords)
    module._current_fx_name = hook
