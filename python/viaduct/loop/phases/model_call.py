"""How the script's loop calls its model, learned from one real call."""
from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from ...compress.batches import TARGETS, Inputs, forward_names, target_of, to_cpu
from ...compress.needs import ExportError

SAY_HOW = "Say how, before the loop: run.export(inputs=lambda batch: (batch[0].flatten(1),))"
ONLY_FOR_THE_LOSS = (*TARGETS, "shift_labels", "num_items_in_batch", "fused_lm_head")
CONSTANTS = (type(None), bool, int, float, str)


def _fields(batch: object) -> dict[Any, torch.Tensor]:
    """Its tensors by key or index. None is the key of a batch that is one tensor."""
    pairs: Any = [(None, batch)]
    if isinstance(batch, (Mapping, tuple, list)):
        pairs = batch.items() if isinstance(batch, Mapping) else enumerate(batch)
    return {key: value for key, value in pairs if isinstance(value, torch.Tensor)}


def _same(a: torch.Tensor, b: torch.Tensor | None) -> bool:
    return b is not None and a.dtype == b.dtype and torch.equal(a, b.cpu())


class Call:
    """`example` has the call's tensors without the targets, and `constants` its other arguments.

    batch: the newest one of the run's loaders; None if the script has its data from elsewhere.
    """

    def __init__(self, model: torch.nn.Module, args: tuple[object, ...],
                 kwargs: Mapping[str, object], batch: object) -> None:
        names = forward_names(model)
        given: dict[Any, Any] = {**dict(zip(names, args)), **kwargs}
        unnamed = dict(list(enumerate(args))[len(names):])      # forward(*args)
        given.update(unnamed)
        if not isinstance(batch, Mapping) and len(args) > 1 and self._is_target(args[-1], batch):
            del given[list(unnamed or names[:len(args)])[-1]]
        given = {name: value for name, value in given.items() if name not in ONLY_FOR_THE_LOSS}
        self._tensors = {name: value.detach().cpu().clone() for name, value in given.items()
                         if isinstance(value, torch.Tensor)}
        self.constants = {name: given[name] for name in given if name not in self._tensors}
        self._in_order = list(self._tensors) == [*names, *unnamed][:len(self._tensors)]
        self._problem = next((f"'{name}', a {type(value).__name__}" for name, value in
                              self.constants.items() if not isinstance(value, CONSTANTS)), "")
        if unnamed and not (self._in_order and unnamed.keys() <= self._tensors.keys()):
            self._problem = "tensors and other values in *args"
        fields, self._saw_batch = _fields(batch), batch is not None
        # A field of the same name comes first: `labels` may be equal to `input_ids`.
        self._keys = {name: [key for key in (name, *fields) if _same(tensor, fields.get(key))]
                      for name, tensor in self._tensors.items()}

    @staticmethod
    def _is_target(value: object, batch: object) -> bool:
        return isinstance(value, torch.Tensor) and _same(value.cpu(), target_of(batch))

    def _arranged(self, tensors: dict[object, torch.Tensor]) -> Inputs:
        if self._problem or not tensors:
            raise ExportError(f"the loop calls the model with {self._problem or 'no tensor'}, and "
                              "an exported model takes only tensors. Give a module that does, "
                              "before the loop: run.export(module=..., inputs=...)")
        return tuple(tensors.values()) if self._in_order else tensors

    def example(self) -> Inputs:
        return self._arranged(self._tensors)

    def inputs(self, batch: object) -> Inputs:
        """The same call for another batch."""
        fields = _fields(to_cpu(batch))
        if not self._saw_batch:
            order = self._tensors if isinstance(batch, Mapping) else fields
            keys = dict(zip(self._tensors, order))
        else:
            keys = {name: found[0] for name, found in self._keys.items() if found}
        for name in self._tensors:
            if name not in keys or keys[name] not in fields:
                raise ExportError(f"the loop does not take the model's input '{name}' from its "
                                  "batch as it is, so the model cannot be evaluated or quantized "
                                  f"on other batches. {SAY_HOW}")
        return self._arranged({name: fields[key] for name, key in keys.items()})
