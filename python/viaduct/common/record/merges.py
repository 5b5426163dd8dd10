"""Keeps the values that frozen weights had before a merge that the program takes back.

Programs merge an adapter to generate text. Each merge rounds the weights, and in bfloat16 that
adds up to as much as a real change. So no tolerance could tell the two apart.
"""
from __future__ import annotations

import weakref
from typing import Any, Optional

import torch

from . import survey
from .format import Value
from .values import Values

Before = dict[str, tuple[torch.dtype, Optional[Value]]]


class Merges:
    """A tuner is the module of PEFT that holds a base model with its adapters."""

    def __init__(self) -> None:
        self._before: weakref.WeakKeyDictionary[Any, Before] = weakref.WeakKeyDictionary()
        self._undone: weakref.WeakSet[Any] = weakref.WeakSet()

    def before_merge(self, tuner: torch.nn.Module) -> None:
        if tuner not in self._before:
            self._before[tuner] = {}    # an error is not repeated
            helds = {held.prefix + held.key: held
                     for held in survey.tensors_of(survey.modules_of(tuner))
                     if held.prefix.endswith(".base_layer.") and held.is_parameter}
            values = Values().of({name: held.tensor for name, held in helds.items()
                                  if not held.flat})
            self._before[tuner] = {name: (held.tensor.dtype, values.get(name))
                                   for name, held in helds.items()}

    def before_unmerge(self, tuner: torch.nn.Module) -> None:
        if tuner in self._before:
            self._undone.add(tuner)

    def undone_in(self, modules: list[tuple[str, Any, survey.Kind]]) -> Before:
        """By the names that the tensors have in a model with these modules."""
        tuners = {id(each): self._before[each] for each in self._undone}
        return {prefix + name: before for prefix, module, _ in (modules if tuners else ())
                for name, before in tuners.get(id(module), {}).items()}
