"""Names what the merges of one model leave out or cannot keep. It judges by values alone."""
from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping

import torch

from ...common.local_steps.watch import BaseWatch, norms, not_finite
from ...common.tensors import likeness
from ...common.tensors.companions import Companions
from ...common.tensors.hashes import bytes_of
from .. import channel

WATCHED = 2     # matrices at each end of the model
Tensors = Mapping[str, torch.Tensor]


def _mark(values: torch.Tensor) -> int:
    return zlib.crc32(bytes_of(values))


class Watch(BaseWatch):
    """Watches the merges of one model. stepped: the weights as their optimizer left them."""

    def __init__(self, site: str, stepped: Tensors) -> None:
        super().__init__(lambda kind, text: channel.notice(f"local-steps/{kind}", text))
        self._site, self._stepped = site, stepped
        self.common: dict[int, str] = {}    # marks of values that all sites have had
        self._watched: list[str] = []

    def note_common(self, weights: Tensors) -> None:
        if not self._watched:
            names = [name for name, each in weights.items()
                     if each.dim() > 1 and each.is_contiguous() and likeness.is_real(each)]
            self._watched = sorted({*names[:WATCHED], *names[-WATCHED:]})
        self.common.update((_mark(each.values), name) for name, each in likeness.samples(
            {name: weights[name] for name in self._watched}).items())

    def end_round(self, weights: Tensors) -> None:
        """Checks the weights of a round, before their change leaves the site."""
        now, stepped = ({name: size for names, sizes in norms(each)
                         for name, size in zip(names, sizes.cpu())}
                        for each in (weights, self._stepped))
        for name, size in now.items():
            if not size.isfinite():
                channel.fail(not_finite(self._site, channel.steps(), name) + " A save since the "
                             "last merge may have that value too, so resume from an earlier one.")
            if size != stepped[name] and "outside" not in self._told:
                self._outside[name] += not likeness.agree(weights[name], self._stepped[name]).all()
            if self._keeps_changing(name):
                self._tell("outside", f"the program changes '{name}' outside its optimizer. A "
                           "merge of local steps does not keep a clamp, a mask or a norm. Apply "
                           "it again to the saved weights.")
        if text := self.constraints.verdict():
            self._tell("outside", f"{text}.")
        if (found := self.undoing.verdict()) and found.is_sure:
            self._tell("undone", f"the step after each merge puts '{found.name}' back, so the "
                       "sites train unrelated models. Keep the weights only in the model, or "
                       "remove `mode: local` from sync.between.")
        elif found:
            self._tell("reversed", f"the step after most merges puts '{found.name}' back. A clamp "
                       "or a large rate does that without harm. If the program keeps a second "
                       "copy of the weights, remove it, or the sites train unrelated models.")

    def twin_of(self, data: torch.Tensor, common: Collection[int]) -> str:
        """Names the weight that these bytes resemble, unless all sites have had these values."""
        for name in self._watched:
            weight = self._stepped[name]
            for dtype in {weight.dtype, torch.float32}:
                if data.numel() == weight.numel() * dtype.itemsize and self._is_own_twin(
                        data.view(dtype), weight, common):
                    return name
        return ""

    @staticmethod
    def _is_own_twin(other: torch.Tensor, weight: torch.Tensor, common: Collection[int]) -> bool:
        its, own = (each.values for each in likeness.samples({"a": other, "b": weight}).values())
        return (its.shape == own.shape and _mark(its.to(own)) not in common
                and likeness.resembles(its, own))

    def check_optimizer(self, optimizer: torch.optim.Optimizer, module: torch.nn.Module,
                        parameters: Tensors) -> None:
        """Tells the user if the optimizer has its own copy of a weight.

        First weights alone are only a point of reference. With sums, they make new weights.
        """
        companions = Companions(module, {type(optimizer).__name__: optimizer}, ())
        for name in self._watched:
            weight = self._stepped[name]
            owner = companions.inventory.names.get(id(parameters[name]))
            held = {path: each.tensor for path, each in companions.found.items()
                    if each.optimizer and path not in companions.inventory.parameters
                    and each.owner in ("", owner) and likeness.is_real(each.tensor)
                    and each.tensor.shape == parameters[name].shape}
            for path, each in held.items():
                if self._is_own_twin(each, weight, self.common if len(held) == 1 else ()):
                    self._tell("optimizer", f"the optimizer has its own copy of '{name}' in "
                               f"`{path.partition('/')[2]}`, which is not merged. If its steps "
                               "lead to that copy, they undo each merge. Compare with a "
                               "synchronous run.")
