"""The outer step of a change that arrives late, or in part. No I/O.

With `overlap`, the site has trained on meanwhile, and keeps those steps on top of the new common
weights. With top-k, it keeps there also what was not sent. Where the sites must get equal weights,
a residual holds that instead, as in SparseLoCo (arXiv:2508.15706).
"""
from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

import torch

from ..settings import Settings
from .outer import Outer, OuterState, _wide

RESIDUAL_DECAY = 0.95       # per round
KEPT_SHARE = 0.98           # of what stays in the weights; it bounds how far the sites drift apart


class LateOuter(Outer):
    """`steps` counts from the newest departure."""

    def __init__(self, settings: Settings, parameters: Mapping[str, torch.Tensor]) -> None:
        assert settings.local
        super().__init__(settings.local, parameters)
        self._overlap, self._has_residual = settings.overlap, bool(settings.density)
        self.merged_steps = 0       # `steps` at the newest merge
        self.checked_step = 0       # a note has had the hashes of the common weights
        self.unsettled = False      # the open round must end with all sites standing still
        self._residual: dict[str, torch.Tensor] = {}
        self._sent: dict[str, torch.Tensor] | None = None   # the weights at the departure
        self._sent_steps = 0
        self._trained: set[str] = set()     # in the open round
        self._moving: set[str] = set()      # those of the newest code that are not frozen

    @property
    def is_open(self) -> bool:
        return bool(self.steps or self.unsettled or self._sent is not None)

    def track(self, names: Iterable[str]) -> None:
        given = list(names)
        self._trained.update(given if self._has_residual else ())
        self._hold(given)

    def _hold(self, names: Iterable[str]) -> None:
        super().track(names)
        if self._has_residual and len(self._residual) < len(self.common):
            self._residual = {name: self._residual[name] if name in self._residual
                              else torch.zeros_like(common) for name, common in self.common.items()}

    def delay(self, step: int) -> int:
        """Of a change that departs before this step. The site needs a quarter of the next round to
        react to the merge, or the weights would oscillate. pace_overlap_max has the same rule."""
        return 0 if self.unsettled else min(self._overlap, 3 * self.length(step) // 4)

    @torch.no_grad()
    def depart(self, trains_on: bool, coded: bool) -> dict[str, torch.Tensor]:
        """Ends the round. coded: returns the residuals; take what is sent out of them."""
        self._sent_steps, self.steps = self.steps, 0
        trained, self._trained = self._trained, set()
        self._sent = {name: self._parameters[name].detach().clone()
                      for name in self.common} if trains_on else None
        if not coded:
            return self.changes()
        self._hold(())      # after drop_residual()
        # A frozen one must come to rest. But a GAN freezes its parts between their steps.
        self._moving = {name for name in self.common
                        if self._parameters[name].requires_grad or name in trained}
        for name, common in self.common.items():
            decay = RESIDUAL_DECAY if name in self._moving else 0
            self._residual[name].mul_(decay).add_(common - self._parameters[name])
        return self._residual

    def room_for(self, names: Collection[str]) -> dict[str, torch.Tensor]:
        """For the mean change. Only other sites may have trained some of these."""
        self._hold(names)
        return {name: torch.empty_like(self.common[name]) for name in names if name in self.common}

    @torch.no_grad()
    def apply(self, mean: Mapping[str, torch.Tensor], last: bool) -> None:
        """Each product is rounded before it is added, so all hardware gets the same bits."""
        lr, momentum = self.rates(self._sent_steps, last)
        for name, common in self.common.items():
            parameter, own = self._parameters[name], None
            if self._sent is not None:
                own = _wide(parameter).sub_(self._sent.pop(name, common))
                # Else the site would have to learn it again. Without steps, the round is closed.
                if self.steps and name in self._moving:
                    own.sub_(self._residual[name].mul_(KEPT_SHARE))
                    self._residual[name].zero_()
            if name in mean:
                change, memory = mean[name], self._momentum[name]
                if parameter.requires_grad:
                    change.add_(memory.mul_(momentum).add_(change) * momentum)
                else:
                    memory.zero_()
                common.sub_(change.mul_(lr))
            parameter.copy_(common if own is None else own.add_(common))
        self._sent, self.merged_steps = None, self.steps

    def drop_residual(self) -> None:
        """It is another site's, or the weights that it belongs to are replaced."""
        self._residual = {}

    def state_dict(self) -> OuterState:
        assert self._sent is None       # no seal lies between a departure and its merge
        return {**super().state_dict(), "residual": self._residual, "unsettled": self.unsettled,
                "merged_steps": self.merged_steps, "checked_step": self.checked_step,
                "trained": sorted(self._trained)}

    def load_state_dict(self, state: OuterState) -> None:
        """Also of a run that had no `overlap` so far."""
        super().load_state_dict(state)
        self._residual = self._placed(state.get("residual", {}) if self._has_residual else {})
        self.unsettled = state.get("unsettled", False)
        self.merged_steps = state.get("merged_steps", 0)
        self.checked_step = state.get("checked_step", 0)
        self._trained = set(state.get("trained", ()))
