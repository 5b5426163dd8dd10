"""What the checks of the earlier interface share. runner.py runs them.

A check only reads. It changes no tensor, draws no random number and runs no backward pass.
"""
from __future__ import annotations

from typing import Any, Callable, NamedTuple

import torch

from .. import parallel
from ..errors import OWN_LOOP

SAMPLED_ELEMENTS = 256

Tell = Callable[[str, str], None]       # kind, text. Ranks use equal texts, which appear once


class RefusalError(RuntimeError):
    """The sites would end with different or unsaved weights."""

    def __init__(self, text: str) -> None:
        super().__init__(f"{text} {OWN_LOOP}")


class Turn(NamedTuple):
    """One iteration of the script's loop."""

    number: int         # in this process, from 0
    step: int           # from 0
    samples: int
    watched: bool       # one of the few in which costly checks run
    cut_to: int         # samples of a lane, where that is less than batch_size; else 0


class Check:
    """Hears what the script does, in this order. `turn` is None between epochs."""

    def __init__(self, tell: Tell) -> None:
        self.tell = tell
        self.turn: Turn | None = None

    def before_loop(self) -> None:
        """The run has not yet seeded a generator."""

    def begin(self, turn: Turn) -> None:
        """The script gets a batch."""

    def reseeded(self) -> None:
        """run.seed_turn()"""

    def backward(self, turn: Turn, loss: torch.Tensor) -> None:
        """Before loss.backward()."""

    def gradients(self, turn: Turn) -> None:
        """After loss.backward()."""

    def step(self, turn: Turn, weighted: bool) -> None:
        """optimizer.step(). weighted: the script has called run.weight()."""

    def end(self, turn: Turn) -> None:
        """The script asks for the next batch."""

    def close(self) -> None:
        """The run is over."""


def sample(tensor: Any) -> torch.Tensor | None:
    """A copy of a few evenly spread elements; None unless it is an ordinary tensor of floats."""
    if tensor is None or torch.nn.parameter.is_lazy(tensor):
        return None
    own = parallel.local(tensor.detach())
    if (type(own) is not torch.Tensor or own.layout != torch.strided or own.is_meta
            or not own.is_floating_point() or own.element_size() < 2
            or not own.numel() or not own.untyped_storage().size()):    # FSDP frees storage
        return None
    # An odd stride does not stay in one column.
    return own.reshape(-1)[::own.numel() // SAMPLED_ELEMENTS | 1].clone()


def comparable(*samples: torch.Tensor | None) -> bool:
    kinds = {None if s is None else (s.shape, s.dtype, s.device) for s in samples}
    return len(kinds) == 1 and None not in kinds
