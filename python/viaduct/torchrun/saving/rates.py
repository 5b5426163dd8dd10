"""Decides whether a learning rate that has changed since a save has taken effect. Pure.

A start differs from the start that made its save if it builds its optimizer with other rates.
That covers arguments of any name, configuration files and the script itself. Some programs take
their settings from the save, so an argument that is named like the rate counts too.
"""
from __future__ import annotations

import math
import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

STEPS = 3       # the loaded rate may hold for one step, and the last one shows the schedule's slope
ARGUMENTS_MAX = 16
_ARGUMENT = re.compile(r"[-+]*((?:[\w.-]{0,60}[._-])?(?:lr|learning[_-]?rate))")


class Built(NamedTuple):
    """An optimizer as the program makes it, before any load or schedule."""

    kind: str               # its class
    rates: list[float]      # by group


class Group(NamedTuple):
    """What an optimizer's group holds. 0: it lacks that key, or has it on a GPU."""

    lr: float
    initial_lr: float = 0.0     # a scheduler adds it
    max_lr: float = 0.0


class Change(NamedTuple):
    group: int
    old: float
    new: float
    argument: str = ""


def arguments_in(words: Sequence[str]) -> dict[str, float]:
    """Finds `--lr 0.1`, `--learning_rate=0.1` and `model.lr=0.1`."""
    found = {}
    for word, following in zip(words, [*words[1:], ""]):
        name, equals, value = word.partition("=")
        if (match := _ARGUMENT.fullmatch(name)) and (equals or name.startswith("-")):
            try:
                rate = float(value if equals else following)
            except ValueError:
                continue
            if 0 < rate < math.inf:
                found[match[1]] = rate
    return dict(list(found.items())[:ARGUMENTS_MAX])


def _differing(old: Built, new: Built) -> list[Change]:
    return [Change(group, *pair) for group, pair in enumerate(zip(old.rates, new.rates))
            if min(pair) > 0 and not math.isclose(*pair)]


def earlier(saved: Sequence[Built], now: Built, own: Sequence[Built]) -> Built | None:
    """Returns what the start of the save had in this optimizer's place, if its rates differ.

    own: all optimizers of this start. A resume may skip those of an earlier stage.
    """
    alike = [each for each in saved if each.kind == now.kind]
    if not alike or not all(_differing(each, now) for each in alike):
        return None
    later = [each for each in own if each.kind == now.kind][::-1].index(now)
    return alike[max(len(alike) - 1 - later, 0)]


def change_of_build(old: Built, now: Built, loaded: Sequence[Group]) -> Change | None:
    """Finds a changed rate that a load has replaced."""
    return next((each for each in _differing(old, now) if each.group < len(loaded) and not any(
        math.isclose(each.new, rate) for rate in loaded[each.group])), None)


def change_of_argument(old: Mapping[str, float], now: Mapping[str, float],
                       groups: Sequence[Group]) -> Change | None:
    """Finds a changed argument whose old value the optimizer has."""
    return next((Change(index, old[name], rate, name) for name, rate in now.items()
                 if name in old and not math.isclose(old[name], rate)
                 for index, group in enumerate(groups)
                 if any(math.isclose(old[name], each) for each in group)), None)


def is_ignored(change: Change, loaded: Group, steps: Sequence[Group],
               bases: Sequence[float]) -> bool:
    """Returns whether the first STEPS steps continue the old rate. In doubt, they do not.

    bases: the base rates that PyTorch's schedulers have for this group.
    """
    first, second, third = (each.lr for each in steps)
    is_untouched = first == loaded.lr
    if is_untouched and bases and all(each == loaded.initial_lr for each in bases):
        return True     # whatever the schedule does in these steps
    has_old_base = 0 < loaded.initial_lr == steps[-1].initial_lr
    if not (is_untouched or has_old_base) or min(loaded.lr, second, third) <= 0:
        return False    # the program computes each rate by itself, as from its arguments
    expected = loaded.lr * (third / second) ** (1 if is_untouched else 2)
    return abs(math.log(second / expected)) < abs(math.log(change.new / change.old)) / 2


def text(change: Change, rate: float) -> str:
    what = f"the argument {change.argument}" if change.argument else "the learning rate"
    return (f"{what} has changed from {change.old:g} to {change.new:g}, but the optimizer keeps "
            f"the learning rate of its save, and trains with {rate:.4g}. The program must set "
            'the new rate after it has loaded the save; see "Change the learning rate" in '
            "docs/guide/operate.md")
