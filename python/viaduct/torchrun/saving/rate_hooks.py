"""Watches rank 0's optimizers from their creation to their first steps, for rates.py.

The parent puts the rates that are in effect into the label of each copy. An ignored change does
not count as in effect, so each later start gets the notice too.
"""
from __future__ import annotations

import contextlib
import dataclasses
import gc
import sys
import weakref
from types import ModuleType
from typing import Any, Callable

from ... import patches
from ...common.messages.mail import WorldLost
from .. import channel
from . import rates
from .rates import Built, Change, Group

NOTICE = "saved_value_counts"
OPTIMIZERS_MAX, GROUPS_MAX = 16, 64     # a program may have one of them for each parameter


@dataclasses.dataclass
class _Seen:
    built: Built
    loaded: list[Group] = dataclasses.field(default_factory=list)
    steps: list[Group] = dataclasses.field(default_factory=list)
    change: Change | None = None        # it is ignored, or not judged yet
    in_effect: Built | None = None      # None before the first step
    has_trained: bool = False
    is_judged: bool = False


def _number(value: Any) -> float:
    """Returns a positive value, or 0. It never waits for a GPU, which a CUDA graph would forbid."""
    with contextlib.suppress(TypeError, ValueError, RuntimeError):
        if getattr(value, "is_cpu", True) and 0 < (number := float(value)) < float("inf"):
            return number
    return 0.0


def _groups(optimizer: Any) -> list[Group]:
    return [Group(*(_number(group.get(key)) for key in Group._fields))
            for group in optimizer.param_groups[:GROUPS_MAX]]


def _bases(optimizer: Any, index: int) -> list[float]:
    """Finds a group's base rates. A scheduler may know only a wrapper with the same groups."""
    kind = sys.modules["torch.optim.lr_scheduler"].LRScheduler
    return [_number(base) for each in gc.get_objects() if issubclass(type(each), kind)
            and getattr(vars(each).get("optimizer"), "param_groups", 0) is optimizer.param_groups
            for base in getattr(each, "base_lrs", ())[index:index + 1]]


class Watch:
    def __init__(self, exchange: Callable[..., dict[str, Any]],
                 notice: Callable[[str, str], None]) -> None:
        """Watches the rates. exchange: returns those of the save, and takes those in effect."""
        self._exchange, self._notice = exchange, notice
        self._seen: dict[int, _Seen] = {}       # by id(), because an optimizer may have no hash
        self._arguments = rates.arguments_in(sys.argv[1:])      # a parser may take them out
        self._saved: dict[str, Any] | None = None
        self._told: dict[str, Any] = {}

    def after_new_group(self, optimizer: Any) -> None:
        if id(optimizer) not in self._seen and len(self._seen) < OPTIMIZERS_MAX:
            self._seen[id(optimizer)] = _Seen(Built(type(optimizer).__name__, []))
            weakref.finalize(optimizer, self._seen.pop, id(optimizer), None)
        if (seen := self._seen.get(id(optimizer))) and len(seen.built.rates) < GROUPS_MAX:
            seen.built.rates.append(_number(optimizer.param_groups[-1].get("lr")))

    def load(self, original: Callable[..., Any], optimizer: Any, *more: Any, **named: Any) -> Any:
        """Notes a load before the training as a resume. Accelerate also loads the present state."""
        seen = self._seen.get(id(optimizer))
        if not seen or seen.has_trained:
            return original(optimizer, *more, **named)
        before = _groups(optimizer)
        result = original(optimizer, *more, **named)
        if (loaded := _groups(optimizer)) != before:
            self._seen[id(optimizer)] = _Seen(seen.built, loaded)
        return result

    def before_step(self, optimizer: Any) -> None:
        seen = self._seen.get(id(optimizer))
        if not seen or seen.is_judged:
            return
        groups = _groups(optimizer)
        # torch.distributed.checkpoint makes a step with the rate 0 before it loads.
        seen.has_trained |= any(each.lr for each in groups)
        with contextlib.suppress(WorldLost, channel.Refused):
            if not seen.in_effect:
                self._begin(seen, groups)
            self._judge(optimizer, seen, groups)
            self._tell()

    def _begin(self, seen: _Seen, groups: list[Group]) -> None:
        if self._saved is None:
            self._saved = self._exchange()
        saved = [Built(*each) for each in self._saved.get("built", ())]
        own = [each.built for each in list(self._seen.values())]
        if old := rates.earlier(saved, seen.built, own):
            seen.change = rates.change_of_build(old, seen.built, seen.loaded)
        elif not any(rates.earlier(saved, each, own) for each in own):
            seen.loaded = seen.loaded or groups
            seen.change = rates.change_of_argument(self._saved.get("arguments", {}),
                                                   self._arguments, seen.loaded)
        seen.in_effect = old if old and seen.change else seen.built

    def _judge(self, optimizer: Any, seen: _Seen, groups: list[Group]) -> None:
        if (change := seen.change) and change.group < len(groups):
            seen.steps.append(groups[change.group])
            if len(seen.steps) < rates.STEPS:
                return
            if rates.is_ignored(change, seen.loaded[change.group], seen.steps,
                                _bases(optimizer, change.group)):
                seen.is_judged = True
                self._notice(NOTICE, rates.text(change, seen.steps[-1].lr))
                return
        seen.change, seen.in_effect, seen.is_judged = None, seen.built, True

    def _tell(self) -> None:
        """Sends the rates only if they are news: a program may make an optimizer in each step."""
        own = list(self._seen.values())
        is_old = any(each.change for each in own)
        built = {(kind, tuple(its)): None for kind, its in filter(None, (
            each.in_effect for each in own))}
        now = {"built": list(built), "arguments":
               (self._saved or {}).get("arguments", {}) if is_old else self._arguments}
        if now != self._told:
            self._told = now
            self._exchange(now=now)


def install(torch: ModuleType) -> None:
    """Hooks the optimizers, before the program can make one."""
    from torch.optim.optimizer import register_optimizer_step_pre_hook
    watch = Watch(lambda **given: channel.ask("rates", **given), channel.notice)
    after_new_group = torch._disable_dynamo(lambda optimizer: watch.after_new_group(optimizer))

    def add_group(original: Callable[..., Any], optimizer: Any, *more: Any, **named: Any) -> Any:
        result = original(optimizer, *more, **named)
        after_new_group(optimizer)
        return result

    patches.wrap("torch.optim.optimizer:Optimizer.add_param_group", add_group)
    patches.wrap("torch.optim.optimizer:Optimizer.load_state_dict", watch.load)
    register_optimizer_step_pre_hook(
        torch._disable_dynamo(lambda optimizer, *_: watch.before_step(optimizer)))
