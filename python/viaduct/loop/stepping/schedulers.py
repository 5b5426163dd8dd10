"""Reads and moves PyTorch's schedulers of the learning rate."""
from __future__ import annotations

import copyreg
import functools
import warnings
from collections.abc import Callable, Iterable
from typing import Any

from torch.optim import lr_scheduler

from ..state.schedule_sizes import sizes_in
from ..sync.gradients.grad_hooks import flat

SIZES = ("total", "max_", "T_0", "step_size", "milestones")     # how such attributes begin
ENDS = ("total_steps", "T_max", "num_training_steps")      # the last is that of transformers


def _parts(scheduler: Any) -> list[Any]:
    return list(getattr(scheduler, "_schedulers", ()))


def _end(scheduler: Any, last_part: bool = False) -> int:
    if isinstance(scheduler, lr_scheduler.SequentialLR):
        rest = _end(_parts(scheduler)[-1], last_part=True)
        return rest and rest + max(scheduler._milestones, default=0)
    fields = dict(vars(scheduler))
    for each in fields.get("lr_lambdas", ()):
        fields.update(each.keywords if isinstance(each, functools.partial) else {})
    # Elsewhere, total_iters may be the end of a warm-up.
    decays = last_part or isinstance(scheduler, lr_scheduler.PolynomialLR)
    own = [size for name in ENDS + ("total_iters",) * decays
           for size in sizes_in(fields.get(name))]
    return max([*own, *map(_end, _parts(scheduler))], default=0)


class Scheduler:
    """One that the script steps. Make it before the state is restored."""

    def __init__(self, scheduler: Any) -> None:
        self._scheduler, self._class = scheduler, type(scheduler)
        self.name: str = self._class.__name__
        self._first = [(vars(each), dict(vars(each))) for each in (scheduler, *_parts(scheduler))]
        self._first_rates = [group.get("lr") for group in self._groups()]
        # Later, a function may also reach the counters of the loop.
        self._of_functions = {size for each in (scheduler, *_parts(scheduler))
                              for function in getattr(each, "lr_lambdas", ())
                              for size in sizes_in(function)}

    def _groups(self) -> list[dict[str, Any]]:
        return list(getattr(getattr(self._scheduler, "optimizer", None), "param_groups", ()))

    @property
    def made(self) -> int:
        """Its steps so far. A ChainedScheduler leaves the count to its parts."""
        return next((int(each.last_epoch) for each in (self._scheduler, *_parts(self._scheduler))
                     if hasattr(each, "last_epoch")), 0)

    @property
    def end(self) -> int:
        """The steps after which it is over; 0 if it has no end, or does not show it."""
        return _end(self._scheduler)

    def sizes(self) -> list[int]:
        """Each number that may be its length."""
        if self.end:
            return [self.end]
        return sorted(self._of_functions | {
            size for name, value in vars(self._scheduler).items()
            if name.startswith(SIZES)
            for each in (value if isinstance(value, dict) else [value]) for size in sizes_in(each)})

    def step_to(self, target: int) -> None:
        for _ in range(target - self.made):
            self._class.step(self._scheduler)

    def step_until_end(self) -> None:
        self.step_to(min(self.made + 1, self.end))

    def jump_to(self, target: int) -> None:
        """Also backwards. One whose rate depends on the one before must begin again."""
        if isinstance(self._scheduler, (lr_scheduler.LambdaLR, lr_scheduler.OneCycleLR)):
            self._scheduler.last_epoch = target - 1
        elif all(isinstance(rate, (int, float)) for rate in self._first_rates):
            for fields, first in self._first:
                fields.update(first)
            for group, rate in zip(self._groups(), self._first_rates):
                group["lr"] = rate
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")     # no optimizer of this process has made a step
            self.step_to(target)

    def take_over(self, on_step: Callable[[], None]) -> None:
        """From now on, step() without arguments calls on_step. An attribute of the instance would
        get into its state_dict(), so it gets a class of its own."""
        kind = self._class
        if type(self._scheduler) is not kind:
            return

        def step(scheduler: Any, *args: object, **options: object) -> Any:
            if any(each is not None for each in (*args, *options.values())):
                return kind.step(scheduler, *args, **options)
            return on_step()

        def reduce(scheduler: Any, _protocol: int) -> Any:
            rebuild = copyreg._reconstructor  # type: ignore[attr-defined]
            return rebuild, (kind, object, None), vars(scheduler)

        metaclass: Any = type(kind)
        self._scheduler.__class__ = metaclass(kind.__name__, (kind,), {
            "step": step, "__reduce_ex__": reduce, "__module__": kind.__module__,
            "__qualname__": kind.__qualname__})

    def release(self) -> None:
        self._scheduler.__class__ = self._class


def find(values: Iterable[object]) -> list[Scheduler]:
    """Each once, and without those that another one steps."""
    found = {id(each): each for each in flat(values) if isinstance(each, lr_scheduler.LRScheduler)
             and not isinstance(each, lr_scheduler.ReduceLROnPlateau)}
    inner = {id(part) for each in found.values() for part in _parts(each)}
    return [Scheduler(each) for key, each in found.items() if key not in inner]
