"""Sites with their own batches size their schedules apart, but must make the same step."""
from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

Groups = Sequence[dict[str, Any]]       # of all optimizers
SCHEDULED = ("lr", "momentum", "betas", "weight_decay")


def _is_plain(value: object) -> bool:
    """To read a tensor would wait for its GPU."""
    parts = value if isinstance(value, (tuple, list)) else [value]
    return all(isinstance(each, (int, float)) for each in parts)


def of(groups: Groups) -> list[dict[str, Any]]:
    return [{key: group[key] for key in SCHEDULED if _is_plain(group.get(key))} for group in groups]


def take(groups: Groups, stages: Mapping[str, Groups], stage: str) -> None:
    """A site that divides the model otherwise takes rates only if all stages have the same."""
    first, *others = stages.values()
    told = stages.get(stage, first if all(each == first for each in others) else ())
    for group, values in zip(groups, told) if len(groups) == len(told) else ():
        group.update({key: tuple(value) if isinstance(value, list) else value
                      for key, value in values.items() if _is_plain(group.get(key))})
