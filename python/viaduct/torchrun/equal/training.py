"""Makes the probes of one rank: after steps of its optimizers, and after merges of local steps."""
from __future__ import annotations

import contextlib
import weakref
from collections import Counter, deque
from collections.abc import Sequence
from typing import Any, Callable

import torch

from ...common.tensors.likeness import is_real
from ...consistency import first_values
from ..group.observers import Observer
from . import probes
from .guard import Guard
from .probes import Probe
from .samples import Samples, choose, label

SUBJECTS_MAX = 16   # a program may have an optimizer per parameter, or a new one in each step
OF_MACHINE = ("foreach", "fused", "capturable")


def _settings(optimizer: Any, is_first: bool) -> dict[str, str]:
    """Returns the settings. Later steps give only the rate, because groups may hold statistics."""
    keys = ["lr", *getattr(optimizer, "defaults", ())] if is_first else ["lr"]
    groups = [{key: group[key] for key in keys if key in group and key not in OF_MACHINE
               and getattr(group[key], "is_cpu", True)} for group in optimizer.param_groups]
    return {"the class": type(optimizer).__name__, **first_values.of_groups("optimizer", groups)}


def _parameters(optimizer: Any) -> list[torch.Tensor]:
    return [each for group in optimizer.param_groups for each in group["params"]]


class Training(Observer):
    def __init__(self, give: Callable[[Probe], None], has_local_steps: bool) -> None:
        self._give, self._has_local_steps = give, has_local_steps
        self._subjects: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self._numbers: Counter[str] = Counter()
        self._copying: deque[Samples] = deque()
        self._sums = 0
        self.guard = Guard()

    def treat(self, ranks: Sequence[int], tensor: torch.Tensor) -> None:
        self._sums += 1

    def _name(self, optimizer: Any) -> str:
        """Names an optimizer by its shapes, but no vectors: FSDP 1 and ZeRO vary those by rank."""
        shapes = label([[tuple(each.shape) for each in group["params"]
                         if not torch.nn.parameter.is_lazy(each) and each.dim() > 1]
                        for group in optimizer.param_groups])
        return f"{shapes}/{sum(each.startswith(shapes) for each in self._numbers)}"

    def _count(self, subject: str) -> int:
        """Returns the number of this step or merge if a probe is due, and else 0."""
        self._numbers[subject] += 1
        return self._numbers[subject] if probes.is_due(self._numbers[subject]) else 0

    def after_step(self, optimizer: Any) -> None:
        self.guard.run(lambda: self._probe_step(optimizer))

    def _probe_step(self, optimizer: Any) -> None:
        # Not before the step, because a closure makes the gradients inside it.
        if optimizer not in self._subjects and len(self._numbers) < SUBJECTS_MAX:
            self._subjects[optimizer] = self._name(optimizer)
        if (subject := self._subjects.get(optimizer)) and (number := self._count(subject)):
            trained = [each for each in _parameters(optimizer) if each.grad is not None]
            pairs = [(each, each.grad) for each in choose(trained, number)
                     if each.grad is not None and is_real(each.grad) and not self._has_local_steps]
            self._sample(Probe(subject, number, self._sums, _settings(optimizer, number == 1)),
                         [weight for weight, _ in pairs], [gradient for _, gradient in pairs])
        self.flush()

    def after_merge(self, model: str, ranks: Sequence[int],
                    weights: Sequence[torch.Tensor]) -> None:
        self.guard.run(lambda: self._probe_merge(model, ranks, weights))

    def _probe_merge(self, model: str, ranks: Sequence[int],
                     weights: Sequence[torch.Tensor]) -> None:
        subject = label([model, sorted(ranks)])
        if number := self._count(subject):
            self._sample(Probe(subject, number, probes.MERGE, {}), choose(weights, number), [])
        self.flush()

    def _sample(self, probe: Probe, weights: Sequence[torch.Tensor],
                gradients: Sequence[torch.Tensor]) -> None:
        try:
            self._copying.append(Samples(probe, weights, gradients))
        except (RuntimeError, ValueError):      # such as a shard that is no box
            self._give(probe)

    def flush(self) -> None:
        with contextlib.suppress(IndexError):   # optimizers may step in several threads
            while self._copying and self._copying[0].is_ready():
                self._give(self._copying.popleft().probe())
