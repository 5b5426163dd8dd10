"""Finds a trained parameter that the program has folded into another tensor, as LoRA's are.

A parameter that has only left the model, such as a head, is no finding.
"""
from __future__ import annotations

import weakref
from collections.abc import Collection, Mapping

import torch

from ...common.tensors.local_shards import is_distributed


def first_left(module: torch.nn.Module, trained: Mapping[str, torch.Tensor]) -> str:
    """Returns the name of a trained parameter that the module no longer has, or nothing."""
    held = {id(each) for inner in module.modules() for each in inner._parameters.values()}
    return next((name for name, each in trained.items()
                 if id(each) not in held and not is_distributed(each)), "")


class Slots:
    """Remembers which parameters the layers of a model had when its training began."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module
        self._before = weakref.WeakKeyDictionary(
            (inner, {name: id(each) for name, each in inner._parameters.items()})
            for inner in module.modules())

    def first_new(self, trained: Collection[torch.Tensor]) -> str:
        """Names a parameter that such a layer has got since, and not in place of a trained one."""
        replaceable = set(map(id, trained))
        for prefix, inner in self._module.named_modules():
            if (before := self._before.get(inner)) is None:
                continue
            for name, each in inner._parameters.items():
                was = before.get(name)
                if each is not None and was != id(each) and was not in replaceable:
                    return f"{prefix}.{name}".lstrip(".")
        return ""
