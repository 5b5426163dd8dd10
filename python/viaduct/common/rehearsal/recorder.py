"""Sees each update of a rank's weights, alike over the sites and under plain torchrun.

It listens to PyTorch, because under torchrun there may be nothing of Viaduct. A rank there records
its gradients, and then takes those of the sites. Rounding errors thus cannot grow.
"""
from __future__ import annotations

import abc
import contextlib
import hashlib
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

KEPT_BYTES = 1 << 30    # of a rank's gradients in one start


class Recorder(abc.ABC):
    def __init__(self) -> None:
        self._depth = 0

    @abc.abstractmethod
    def before_update(self, optimizer: Any) -> None:
        """Records an update. The gradients are final, and the weights have not changed yet."""

    def listen(self) -> None:
        """Follows all optimizers of this process from now on."""
        # A program may compile its step. The guard sets an attribute, so it takes no method.
        register_optimizer_step_pre_hook(
            torch._disable_dynamo(lambda *given: self.step_begins(*given)))
        register_optimizer_step_post_hook(torch._disable_dynamo(lambda *_: self.step_ends()))

    def step_begins(self, optimizer: Any, given: tuple[Any, ...], options: dict[str, Any]) -> Any:
        """Records the outermost optimizer. Under Lightning, a closure still makes its gradients."""
        self._depth += 1
        if self._depth > 1:
            return None
        closure = options.get("closure", given[1] if len(given) > 1 else None)
        if not callable(closure):
            return self.before_update(optimizer)

        def then_record() -> Any:
            loss = closure()
            self.before_update(optimizer)
            return loss

        if "closure" in options:
            return given, {**options, "closure": then_record}
        return (given[0], then_record, *given[2:]), options

    def step_ends(self) -> None:
        self._depth -= 1


def name_of(described: object) -> str:
    """Names gradients by their description, so that ranks with equal ones share a file."""
    return hashlib.sha256(json.dumps(described).encode()).hexdigest()


class Gradients:
    """The folder through which the ranks of the sites pass their gradients on."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._size_bytes = folder, 0

    @property
    def has_room(self) -> bool:
        return self._size_bytes <= KEPT_BYTES

    def count(self, tensors: Iterable[torch.Tensor]) -> None:
        self._size_bytes += sum(each.numel() * each.element_size() for each in tensors)

    def keep(self, name: str, gradients: Iterable[torch.Tensor]) -> None:
        """Stores them, unless another rank does. The name appears once the file is whole."""
        path = self._folder / name
        with contextlib.suppress(FileExistsError), open(f"{path}.draft", "xb") as file:
            torch.save([each.to("cpu", copy=True) for each in gradients], file)
            file.flush()
            path.symlink_to(file.name)

    def has(self, name: str) -> bool:
        return (self._folder / name).exists()

    def load(self, name: str) -> list[torch.Tensor]:
        return list(torch.load(self._folder / name, weights_only=True))
