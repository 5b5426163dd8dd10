"""Applies the outer step of local steps.

Each site trains by itself, and an outer optimizer applies the mean change. This is DiLoCo
(arXiv:2311.08105). All sites make the same outer step, with Nesterov momentum.

A merge rounds the common weights to store them in 16-bit weights, and a site's next change is
measured from the rounded values. Otherwise the next round would undo each mean change below half of
the weights' resolution.

These alternatives to `outer: auto` were rejected:

- Half the script's rate and a momentum of 0.9, as in DiLoCo's scaling laws. Its loss was higher,
  and it changes the script's training.
- A momentum of 0.6 in the first 960 steps of every run. It gained less in both fine-tunings, and
  changes long runs without a clear gain.
- An equal mix of own and common weights at the merge. It halves the steps of the overlap, and
  gained nothing in a whole run.
- The tuned outer step as the default. It needs a lower rate in the script, and is unstable for
  tensors that are sent whole.
- An outer momentum of each site's own, which needs no delay. It amplifies the noise between the
  sites. In a simulation, the loss was 5 % higher.
"""
from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import TypedDict

import torch

from .. import timing
from ..settings import LocalSteps
from ..tensors.local_shards import local
from ..tensors.trail import Trail
from . import tensor_lists

SHORT_ROUND_STEPS = 10      # lib/base/training/pace.h has the reason, and the same rule


class _LateState(TypedDict, total=False):
    """Holds what LateOuter and loop/sync/merges/companion_merge.py add."""

    twins: list[str]
    trail: str
    twins_wait: bool
    unequal: list[str]
    shares: dict[str, float]
    settled: dict[str, dict[str, str]]
    residual: dict[str, torch.Tensor]
    unsettled: bool
    merged_steps: int
    checked_step: int
    passes: int
    planned_steps: int
    planning_steps: int
    trained: list[str]


class OuterState(_LateState):
    steps: int
    common: dict[str, torch.Tensor]
    momentum: dict[str, torch.Tensor]


def _wide(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to(torch.promote_types(tensor.dtype, torch.float32), copy=True)


def as_held(common: list[torch.Tensor], weights: list[torch.Tensor]) -> list[torch.Tensor]:
    """Returns the common values, rounded as the weights were when they got them.

    If that rounding counted as a site's change, it would take back each mean that is less than half
    a step of a 16-bit weight.
    """
    if common[0].element_size() <= weights[0].element_size():
        return common
    narrow, wide = ([torch.empty_like(each) for each in some] for some in (weights, common))
    torch._foreach_copy_(narrow, common)
    torch._foreach_copy_(wide, narrow)
    return wide


class Outer:
    """Has the common weights, and their momentum, of each parameter that was ever trained."""

    def __init__(self, settings: LocalSteps, parameters: Mapping[str, torch.Tensor]) -> None:
        self._settings, self._parameters = settings, parameters
        self.steps = 0      # of the open round
        self.common: dict[str, torch.Tensor] = {}
        self._momentum: dict[str, torch.Tensor] = {}
        # For loop/sync/merges/companion_merge.py:
        self.twins: set[str] = set()
        self.trail = Trail()
        self.unequal: set[str] = set()          # no copies, when the last round ended
        self.twins_wait = False                 # some lack a merge that the weights have
        self.shares: dict[str, float] = {}      # of the sites, in the newest merge
        self.settled: dict[str, dict[str, str]] = {}    # of one site: hashes after their last mean

    def track(self, names: Iterable[str]) -> None:
        """Begins to keep common weights and momentum for these parameters.

        Call it before the first step that changes them.
        """
        for name in names:
            if name not in self.common and name in self._parameters:
                self.common[name] = _wide(self._parameters[name])
                self._momentum[name] = torch.zeros_like(self.common[name])

    def count_step(self) -> None:
        self.steps += 1
        self.trail.count_step()

    @property
    def momentum(self) -> dict[str, torch.Tensor]:
        return self._momentum

    @property
    def is_open(self) -> bool:
        """Returns whether this site has steps that the common weights lack."""
        return self.steps > 0

    def length(self, step: int) -> int:
        """Returns how many steps a round has that begins at this step.

        Early ones are short, for early weights change quickly.
        """
        every, growth = self._settings.every, self._settings.growth
        return max(min(every, step // growth if growth else every), 1)

    def is_due(self, step: int) -> bool:
        """Returns whether the open round ends before this step."""
        return self.steps >= self.length(step - self.steps)

    def rates(self, steps: int, last: bool, momentum: float | None = None) -> tuple[float, float]:
        """Returns the learning rate and the momentum for a round of so many steps."""
        lr, momentum = self._settings.lr, momentum or self._settings.momentum
        if last:
            return 1.0, 0.0
        return (lr + momentum / 3, momentum / 2) if steps < SHORT_ROUND_STEPS else (lr, momentum)

    @timing.part("link")
    @torch.no_grad()
    def changes(self, last: bool = False) -> dict[str, torch.Tensor]:
        """Returns the round's change of this rank's elements, with the sign of a gradient.

        last: as in apply().
        """
        narrow = {name: torch.empty_like(local(common)) for name, common in self.common.items()
                  if not last and common.dtype != self._parameters[name].dtype}
        for change, common, weights in tensor_lists.columns(
                (narrow[name], self.common[name], self._parameters[name]) for name in narrow):
            torch._foreach_copy_(change, as_held(common, weights))
            torch._foreach_sub_(change, weights)
        if not (others := [name for name in self.common if name not in narrow]):
            return narrow
        return {**narrow, **dict(zip(others, torch._foreach_sub(
            [local(self.common[name]) for name in others],
            [local(self._parameters[name]) for name in others])))}

    def no_changes(self, names: Iterable[str]) -> dict[str, torch.Tensor]:
        """Returns zero changes for the parameters that only other sites have trained.

        They have at least 32 bits, because in 16 bits their mean would be rounded.
        """
        return {name: _wide(local(self._parameters[name])).zero_() for name in names
                if name in self._parameters and name not in self.common}

    @timing.part("link")
    @torch.no_grad()
    def apply(self, mean: Mapping[str, torch.Tensor], last: bool) -> None:
        """Makes the outer step with the sites' mean change, and ends the round.

        last: takes the plain mean, as the script may have loaded the weights that it wants.
        """
        lr, momentum = self.rates(self.steps, last)
        self.track(mean)        # only other sites have trained these
        for trains in (True, False):        # a frozen one must come to rest
            for common, memory, change in self._columns(mean, trains):
                torch._foreach_mul_(memory, momentum * trains)
                # GPUs, and CPUs with FMA, round a product with alpha only together with its sum.
                torch._foreach_add_(memory, change, alpha=float(trains))
                torch._foreach_add_(change, memory, alpha=momentum)
                torch._foreach_add_(common, change, alpha=-lr)
        self.drop_steps()
        self.steps = 0

    def _columns(self, mean: Mapping[str, torch.Tensor],
                 trains: bool) -> Iterator[list[list[torch.Tensor]]]:
        return tensor_lists.columns(
            (common, self._momentum[name], mean[name]) for name, common in self.common.items()
            if name in mean and self._parameters[name].requires_grad == trains)

    @torch.no_grad()
    def adopt(self, names: Iterable[str]) -> None:
        """Makes these parameters the common weights, after another site's have replaced them."""
        tensor_lists.copy((self.common[name], self._parameters[name])
                          for name in self.common.keys() & set(names))

    @torch.no_grad()
    def drop_steps(self) -> None:
        """Resets the parameters to the common weights.

        The steps of the open round are merged by then, or are another site's.
        """
        tensor_lists.copy((self._parameters[name], common) for name, common in self.common.items())

    def state_dict(self) -> OuterState:
        """Returns the outer state, for a seal."""
        return {"steps": self.steps, "common": self.common, "momentum": self._momentum,
                "twins": sorted(self.twins), "twins_wait": self.twins_wait, "shares": self.shares,
                "unequal": sorted(self.unequal), "settled": self.settled,
                "trail": self.trail.dumps()}

    def load_state_dict(self, state: OuterState) -> None:
        """Restores the outer state from a seal."""
        self.steps, self.shares = state["steps"], state.get("shares", {})
        self.unequal, self.settled = set(state.get("unequal", ())), state.get("settled", {})
        self.twins, self.twins_wait = set(state.get("twins", ())), state.get("twins_wait", False)
        self.trail.loads(state.get("trail", ""))
        self.common, self._momentum = self._placed(state["common"]), self._placed(state["momentum"])

    def _placed(self, saved: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        return {name: value.to(self._parameters[name].device) for name, value in saved.items()
                if name in self._parameters}
