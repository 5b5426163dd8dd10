"""Brings a scheduler with new settings to the saved step.

Most schedulers compute each rate from the one before, so new attributes alone would not do.
"""
from __future__ import annotations

import contextlib
import inspect
import warnings
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from torch.optim import lr_scheduler

RATES = ("lr", "initial_lr", "max_lr", "min_lr")        # keys of a group
MOMENTA = ("momentum", "betas", "max_momentum", "base_momentum")


def with_parts(scheduler: Any) -> Iterator[Any]:
    yield scheduler
    for part in getattr(scheduler, "_schedulers", ()):
        yield from with_parts(part)


def copied(value: Any) -> Any:
    return value.detach().clone() if isinstance(value, torch.Tensor) else (
        list(map(copied, value)) if type(value) is list else value)


class Replay:
    """Make it before the state is restored."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler, self.optimizer = scheduler, scheduler.optimizer
        self.parts = list(with_parts(scheduler))
        groups = self.optimizer.param_groups
        self.keys = RATES + MOMENTA * ("max_momentum" in groups[0])
        self._fields = [{key: copied(value) for key, value in vars(part).items()}
                        for part in self.parts]
        self._options = [{key: copied(group[key]) for key in self.keys if key in group}
                         for group in groups]
        self._first_steps = self._steps()

    def _steps(self) -> int:
        return next((int(part.last_epoch) for part in self.parts if hasattr(part, "last_epoch")), 0)

    def run(self) -> bool:
        """After a restore. False: the loop has added groups, whose history is unknown, or the
        script has loaded a later step."""
        steps, groups = self._steps(), self.optimizer.param_groups
        if len(groups) != len(self._options) or self._first_steps > steps:
            return False
        for part, fields in zip(self.parts, self._fields):
            vars(part).update({key: copied(value) for key, value in fields.items()})
        for group, options in zip(groups, self._options):
            group.update({key: copied(value) for key, value in options.items()})
        # OneCycleLR refuses steps behind its end, and so it will in the script's loop.
        with warnings.catch_warnings(), contextlib.suppress(ValueError):
            warnings.simplefilter("ignore")     # no optimizer of this process has made a step
            for _ in range(steps - self._steps()):
                self._scheduler.step()
        return True


def _needs_argument(scheduler: Any) -> bool:
    """Such as the metric of ReduceLROnPlateau."""
    try:
        inspect.signature(scheduler.step).bind()
    except TypeError:
        return True
    return isinstance(scheduler, lr_scheduler.ReduceLROnPlateau)


def find(objects: Mapping[str, Any]) -> list[Replay]:
    """Of two schedulers of one optimizer, only the script knows when each makes a step."""
    found = [each for each in objects.values() if hasattr(each, "optimizer") and isinstance(
        each, (lr_scheduler.LRScheduler, lr_scheduler.ReduceLROnPlateau))]
    inner = {id(part) for each in found for part in with_parts(each) if part is not each}
    outer = [each for each in found if id(each) not in inner]
    return [Replay(each) for each in outer if not _needs_argument(each)
            and sum(other.optimizer is each.optimizer for other in outer) == 1]
