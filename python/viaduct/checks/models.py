"""Finds weights that the script trains or averages beside those of the run."""
from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from .. import parallel
from ..follow import living_parameters
from ..frozen import Named
from ..steps import Steps
from .base import Check, RefusalError, Tell, Turn, comparable, sample
from .graph import leaves_of

FOLLOWED_TENSORS = 32
COPY_STEPS = 8          # of a process, in which copies of the model are looked for
COPY_CHANGES = 3        # in successive steps
ROUNDING = 64           # times eps; as in sums.py
ALONE = "Each rank would train these weights alone, and no checkpoint would have them."


def _spread(tensors: list[Any]) -> list[Any]:
    return tensors[::-(-len(tensors) // FOLLOWED_TENSORS) or 1]


class Followed:
    """A tensor that is trained if it begins a turn with the changes of an earlier turn. One that
    the script resets, such as an adversarial input or the copy of an inner loop, is not."""

    def __init__(self, tensor: torch.Tensor, turn: int) -> None:
        self.tensor, self.turn = weakref.ref(tensor), turn
        self.first = sample(tensor)
        self.last: torch.Tensor | None = None

    def carries_over(self, now: Followed) -> bool:
        if self.tensor() is not now.tensor() or not comparable(self.first, self.last, now.first):
            return False
        kept = (now.first == self.last) & (self.first != self.last)
        return bool(torch.as_tensor(kept).any())


class SecondModel(Check):
    """Refuses a second optimizer, or updates by hand, for weights that outlive a turn."""

    def __init__(self, tell: Tell, steps: Steps, model: torch.nn.Module) -> None:
        super().__init__(tell)
        self._optimizer = steps.optimizer
        self._joined = {id(p) for group in steps.optimizer.param_groups for p in group["params"]}
        self._averaged = {id(tensor) for _, tensor in steps.weights.buffers}    # by ema=
        self._names = {id(p): name.replace("_orig_mod.", "")
                       for name, p in model.named_parameters()}
        # FSDP computes with parameters of its own.
        self._reads_graph = not parallel.fsdp_modules(model)
        self._followed: dict[int, Followed] = {}
        on_step = torch.compiler.disable(self._on_step)
        self._hook = register_optimizer_step_pre_hook(
            lambda optimizer, *_: None if optimizer is self._optimizer else on_step(optimizer))

    def _on_step(self, optimizer: Any) -> None:
        name = type(optimizer).__name__
        params = [p for group in optimizer.param_groups for p in group["params"]
                  if id(p) not in self._joined and p.requires_grad]
        for param in params:
            if id(param) in self._averaged:
                self.tell("second_optimizer", f"a second optimizer ({name}) trains weights of "
                          "ema=. Each lane steps by itself, and the run averages the results.")
            elif id(param) in self._names and param.grad is not None:
                raise RefusalError(f"a second optimizer ({name}) trains "
                                   f"'{self._names[id(param)]}'. {ALONE}")
        if self.turn:
            self._follow(self.turn, params, f"a second optimizer ({name}) trains another model.")

    def backward(self, turn: Turn, loss: torch.Tensor) -> None:
        if self._reads_graph:
            params = [leaf for leaf in leaves_of(loss) if isinstance(leaf, torch.nn.Parameter)
                      and id(leaf) not in self._joined and id(leaf) not in self._names]
            self._follow(turn, params, "the script trains a second model, with a second "
                         "optimizer or by hand.")

    def _follow(self, turn: Turn, params: Iterable[torch.Tensor], cause: str) -> None:
        for param in _spread([p for p in params if id(p) not in self._averaged]):
            before = self._followed.get(id(param))
            if before and before.turn == turn.number:
                continue
            now = self._followed[id(param)] = Followed(param, turn.number)
            if before and before.carries_over(now):
                raise RefusalError(f"{cause} {ALONE}")

    def end(self, turn: Turn) -> None:
        for key, followed in list(self._followed.items()):
            tensor = followed.tensor()
            if tensor is None:
                del self._followed[key]
            elif followed.turn == turn.number:
                followed.last = sample(tensor)

    def close(self) -> None:
        self._hook.remove()


class IgnoredWeights(Check):
    """Refuses changes of what ignore_frozen_params=True keeps out of the run."""

    def __init__(self, tell: Tell, ignored: Named) -> None:
        super().__init__(tell)
        self._ignored = ignored
        self._first: list[torch.Tensor | None] = []
        self._step = -1

    def gradients(self, turn: Turn) -> None:
        """Here no adapter is merged into the base for an evaluation."""
        if turn.step == self._step and turn.number > 1:
            return
        self._step = turn.step
        samples = [sample(param) for _, param in self._ignored]
        self._first = self._first or samples
        for (name, _), first, now in zip(self._ignored, self._first, samples):
            if first is None or now is None or not comparable(first, now):
                continue
            limit = ROUNDING * torch.finfo(first.dtype).eps * first.abs().max()
            if (now - first).abs().max() > limit:
                raise RefusalError(f"the script changes '{name}', which ignore_frozen_params=True "
                                   f"keeps out of the run. {ALONE}")


class Copies(Check):
    """An average of the weights that the script keeps by hand, or with another library."""

    def __init__(self, tell: Tell, steps: Steps, model: torch.nn.Module) -> None:
        super().__init__(tell)
        self._steps, self._model = steps, model
        self._found: list[tuple[Any, torch.Tensor | None, int]] = []     # with its changes
        self._step, self._steps_left = -1, 0 if parallel.fsdp_modules(model) else COPY_STEPS

    def _find(self) -> None:
        weights = self._steps.weights
        known = {id(tensor) for _, tensor in weights.buffers}
        known |= {id(param) for param in self._model.parameters()}
        shapes = {param.shape for _, param in weights.trained}
        others = [p for p in living_parameters() if id(p) not in known
                  and not torch.nn.parameter.is_lazy(p) and p.shape in shapes]
        self._found = [(weakref.ref(param), None, 0) for param in _spread(others)]

    def begin(self, turn: Turn) -> None:
        if not self._steps_left or turn.step <= self._step:
            return
        if self._step < 0:
            self._find()
        self._step, self._steps_left = turn.step, self._steps_left - 1
        for i, (reference, before, changes) in enumerate(self._found):
            param = reference()
            now = sample(param) if param is not None and param.grad is None else None
            changed = (before is not None and now is not None and comparable(before, now)
                       and bool(((now - before).abs() > 0).any()))
            self._found[i] = reference, now, changes + 1 if changed else 0
            if changed and changes + 1 == COPY_CHANGES:
                self.tell("unsaved_average", "the script updates a copy of the weights, such as "
                          "an EMA or a teacher, in each iteration of the loop. One step can take "
                          "several iterations, and a restart loses the copy. Pass it to "
                          "viaduct.join(..., ema=copy).")
