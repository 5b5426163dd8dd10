"""Gives sites with synchronous steps the first site's optimizer settings. Pure.

Sites with their own batches size their schedules apart, and a script may compute a rate from values
of one site. But all must make the same step.
"""
from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

Groups = Sequence[dict[str, Any]]       # of all optimizers
Stages = Mapping[str, Groups]           # what the ranks of one reader have told
SCHEDULED = ("lr", "momentum", "betas", "weight_decay")


def _parts(value: object) -> Sequence[Any]:
    return value if isinstance(value, (tuple, list)) else [value]


def _is_plain(value: object) -> bool:
    """To read a tensor would wait for its GPU."""
    return all(isinstance(each, (int, float)) for each in _parts(value))


def _settings(group: Mapping[str, Any]) -> dict[str, Any]:
    return {key: group[key] for key in SCHEDULED if _is_plain(group.get(key))}


def of(groups: Groups, bits_of: Callable[[Sequence[Any]], int]) -> list[dict[str, Any]]:
    """Describes the groups for a note. bits_of: has a bit per parameter, alike at all sites."""
    return [{**_settings(group), "bits": f"{bits_of(group.get('params', ())):x}"}
            for group in groups]


def _bits(told: Mapping[str, Any]) -> int:
    return int(told.get("bits", "0"), 16)       # earlier releases tell none


def wanted(own: Groups, stages: Stages, stage: str) -> list[dict[str, Any]]:
    """Finds the settings that another site has for the parameters of each group in `own`.

    If the parameters give no single answer, as with master weights, the group's place counts.
    """
    placed = [stages[stage]] if stage in stages else list(stages.values())
    if any(len(each) != len(own) for each in placed):
        placed = []
    found = []
    for index, bits in enumerate(map(_bits, own)):
        told = [each[index] for each in placed]
        sharing = [each for each in told if _bits(each) == bits] or [
            each for groups in stages.values() for each in groups if _bits(each) & bits]
        found.append(_agreed(sharing) or _agreed(told))
    return found


def _agreed(groups: Groups) -> dict[str, Any]:
    first, *others = [_settings(each) for each in groups] or [{}]
    return first if all(each == first for each in others) else {}


def take(groups: Groups, settings: Groups) -> None:
    for group, values in zip(groups, settings):
        group.update({key: tuple(value) if isinstance(value, list) else value
                      for key, value in values.items() if _is_plain(group.get(key))})


def difference(sites: Mapping[str, Stages]) -> str:
    """Describes a setting in which a site differs from the first by more than rounding."""
    (leader, first), *others = sites.items()
    return next((f"the optimizer's {key} is {value} at site {leader}, but {own[key]} at site {site}"
                 for site, stages in others for stage, groups in stages.items()
                 for own, values in zip(groups, wanted(groups, first, stage))
                 for key, value in values.items() if key in own
                 and not all(map(math.isclose, _parts(value), _parts(own[key])))), "")
