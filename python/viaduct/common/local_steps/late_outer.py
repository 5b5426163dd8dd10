"""The outer step of a change that arrives late, or in part. No I/O.

With `overlap`, the site has trained on meanwhile, and keeps those steps on top of the new common
weights. With top-k, it keeps there also what was not sent. Where the sites must get equal weights,
a residual holds that instead, as in SparseLoCo (arXiv:2508.15706).
"""
from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

import torch

from .. import timing
from ..settings import Settings
from ..tensors.local_shards import local
from . import tensor_lists
from .outer import Outer, OuterState, as_held

RESIDUAL_DECAY = 0.95       # per round
KEPT_SHARE = 0.98           # of what stays in the weights; it bounds how far the sites drift apart
LONG_PASS_ROUNDS = 4        # more frequent means would take away what the momentum gains
# Of `outer: auto`. A shorter run does better with the default momentum.
LONG_RUN_STEPS, LONG_RUN_MOMENTUM = 2250, 0.7
PLANNING_STEPS = 8          # the length shows after two steps, or later if a restart comes between


class LateOuter(Outer):
    """`steps` counts from the newest departure."""

    def __init__(self, settings: Settings, parameters: Mapping[str, torch.Tensor]) -> None:
        assert settings.local
        super().__init__(settings.local, parameters)
        self._overlap, self._has_residual = settings.overlap, bool(settings.density)
        self.merged_steps = 0       # `steps` at the newest merge
        self.checked_step = 0       # a note has had the hashes of the common weights
        self._ends_in_mean = settings.ends_in_mean
        self.passes = 0             # epochs and loops that have ended a round
        self.planned_steps = 0      # 0: not known yet
        self._planning_steps = PLANNING_STEPS       # left; a resume can begin this at any step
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

    def plan(self, steps: int, is_exact: bool) -> None:
        """Of estimates, only an early first one counts, because each restart makes a new one."""
        if is_exact or not self.planned_steps:
            self.planned_steps = max(self.planned_steps, steps)
        self._planning_steps = max(self._planning_steps - 1, 0)
        if not (self.planned_steps or self._planning_steps):
            self.planned_steps = LONG_RUN_STEPS

    def is_long_run(self, step: int) -> bool:
        """Whether the round that ends here asks for more momentum."""
        return self._ends_in_mean and (self._planning_steps > 0
                                       or max(self.planned_steps, step) >= LONG_RUN_STEPS)

    def wants_mean(self, step: int, is_last: bool) -> bool:
        """Whether an epoch or a loop that ends here leaves the plain mean of the sites' weights.
        The outer step overshoots. Further steps mend that, but an evaluation would see it."""
        return self._ends_in_mean and (
            is_last or step >= LONG_PASS_ROUNDS * self._settings.every * (self.passes + 1))

    @timing.part("link")
    @torch.no_grad()
    def depart(self, trains_on: bool, coded: bool, last: bool = False) -> dict[str, torch.Tensor]:
        """Ends the round. coded: returns the residuals; take what is sent out of them."""
        self.end_round(trains_on)
        trained, self._trained = self._trained, set()
        if not coded:
            return self.changes(last)
        self._hold(())      # after drop_residual()
        # A frozen one must come to rest. But a GAN freezes its parts between their steps.
        self._moving = {name for name in self.common
                        if self._parameters[name].requires_grad or name in trained}
        for moves in (True, False):
            for residual, common, weights in tensor_lists.columns(
                    (self._residual[name], self.common[name], self._parameters[name])
                    for name in self.common if (name in self._moving) == moves):
                torch._foreach_mul_(residual, RESIDUAL_DECAY * moves)
                torch._foreach_add_(residual, torch._foreach_sub(as_held(common, weights), weights))
        return self._residual

    @torch.no_grad()
    def end_round(self, trains_on: bool) -> None:
        """Ends the round in place of depart(), for a caller that computes the change itself."""
        self._sent = self._copy_weights() if trains_on else None
        self._sent_steps, self.steps = self.steps, 0

    @property
    def sent(self) -> Mapping[str, torch.Tensor]:
        """Returns the weights at the departure, while the site trains on and awaits the merge."""
        return self._sent or {}

    def trial(self, name: str, weights: torch.Tensor, has_departed: bool) -> LateOuter:
        """Returns a copy for one parameter, whose apply() shows what a merge would give.

        It writes into `weights`. has_departed: the merge is not that of the open round.
        """
        copy = LateOuter(Settings(local=self._settings), {name: weights})
        copy.common[name] = self.common[name].clone()
        copy.momentum[name] = self._momentum[name].clone()
        copy.skip_round(self._sent_steps if has_departed else self.steps)
        return copy

    def skip_round(self, steps: int) -> None:
        """In place of depart(), at a site that only follows the others."""
        self._sent_steps, self.steps = steps, 0

    def _copy_weights(self) -> dict[str, torch.Tensor]:
        copies = {name: torch.empty_like(local(self._parameters[name])) for name in self.common}
        tensor_lists.copy((copy, self._parameters[name]) for name, copy in copies.items())
        return copies

    def room_for(self, names: Collection[str]) -> dict[str, torch.Tensor]:
        """For the mean change. Only other sites may have trained some of these."""
        self._hold(names)
        return {name: torch.empty_like(local(self.common[name]))
                for name in names if name in self.common}

    @timing.part("link")
    @torch.no_grad()
    def apply(self, mean: Mapping[str, torch.Tensor], last: bool, plain: bool = False,
              is_long: bool = False) -> None:
        """Each product is rounded before it is added, so all hardware gets the same bits.

        plain: the weights move by the mean change alone. For a change that was in flight, the
        common weights still make their usual step, which a site that follows has made already.
        """
        lr, momentum = self.rates(self._sent_steps, last, LONG_RUN_MOMENTUM if is_long else None)
        if self._sent is not None:      # these began to train after the departure
            self._sent.update({name: local(common).clone() for name, common in self.common.items()
                               if name not in self._sent})
        sent = self._sent
        keeps_first = plain and bool(self.steps)
        if sent is not None and keeps_first:
            self._keep_steps(sent)
            for weights, change in tensor_lists.columns(
                    (self._parameters[name], mean[name]) for name in self.common if name in mean):
                torch._foreach_sub_(weights, change)
        lr, lead = (1.0, 0.0) if plain and sent is None else (lr, momentum)
        for trains in (True, False):
            for common, memory, change in tensor_lists.cache_sized(self._columns(mean, trains)):
                if trains:
                    torch._foreach_mul_(memory, momentum)
                    torch._foreach_add_(memory, change)
                    torch._foreach_add_(change, torch._foreach_mul(memory, lead))
                else:
                    torch._foreach_zero_(memory)
                torch._foreach_mul_(change, lr)
                torch._foreach_sub_(common, change)
        if sent is None:
            self.drop_steps()
        elif not keeps_first:
            self._keep_steps(sent)
        self._sent, self.merged_steps = None, self.steps

    def apply_as_outer(self, mean: Mapping[str, torch.Tensor], last: bool) -> None:
        """Makes the step with the rounding of Outer, if no step has followed the departure."""
        self.steps = self._sent_steps
        super().apply(mean, last)

    def _keep_steps(self, sent: Mapping[str, torch.Tensor]) -> None:
        """Puts the steps since the departure on top of the common weights."""
        # Else the site would have to learn it again. Without steps, the round is closed.
        unsent = {name: [self._residual[name]] for name in self._moving if self.steps}
        for weights, before, common, *residuals in tensor_lists.columns(
                (self._parameters[name], sent[name], self.common[name], *unsent.get(name, ()))
                for name in self.common):
            own = weights
            if weights[0].dtype != common[0].dtype:
                own = [torch.empty_like(each) for each in common]
                torch._foreach_copy_(own, weights)
            torch._foreach_sub_(own, before)
            for residual in residuals:
                torch._foreach_mul_(residual, KEPT_SHARE)
                torch._foreach_sub_(own, residual)
                torch._foreach_zero_(residual)
            torch._foreach_add_(own, common)
            if own is not weights:
                torch._foreach_copy_(weights, own)

    def drop_residual(self) -> None:
        """It is another site's, or the weights that it belongs to are replaced."""
        self._residual = {}

    def state_dict(self) -> OuterState:
        assert self._sent is None       # no seal lies between a departure and its merge
        return {**super().state_dict(), "residual": self._residual, "unsettled": self.unsettled,
                "merged_steps": self.merged_steps, "checked_step": self.checked_step,
                "trained": sorted(self._trained), "passes": self.passes,
                "planned_steps": self.planned_steps, "planning_steps": self._planning_steps}

    def load_state_dict(self, state: OuterState) -> None:
        """Also of a run that had no `overlap` so far."""
        super().load_state_dict(state)
        self._residual = self._placed(state.get("residual", {}) if self._has_residual else {})
        self.unsettled = state.get("unsettled", False)
        self.merged_steps = state.get("merged_steps", 0)
        self.checked_step = state.get("checked_step", 0)
        self.passes, self.planned_steps = state.get("passes", 0), state.get("planned_steps", 0)
        self._planning_steps = state.get("planning_steps", 0 if self.planned_steps
                                         else PLANNING_STEPS)
        self._trained = set(state.get("trained", ()))
