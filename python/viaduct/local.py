"""Rounds of local steps (every=): lanes train by themselves, and the run joins what they changed.

This is DiLoCo (Douillard et al. 2023, arXiv:2311.08105, algorithm 1). In a round, each lane begins
with the run's weights and makes up to `every` steps with the script's own optimizer. The parameter
servers take the mean change of all lanes for a gradient, and make one step of SGD with Nesterov
momentum.

Nothing that a process has for itself outlives a round. So a restarted process gets the same result,
from its newest snapshot or from the start of the round. Adam's moments are part of the run, as
buffers are. The state of other optimizers begins anew with each round.
"""
from __future__ import annotations

import itertools
import os
from typing import Any, Callable, Dict, Iterator, List, Optional, Tuple

import torch

from . import attributes, parallel
from .loader import Fetcher
from .optimizer import KINDS, Rules, Settings, layers
from .parts import Part, parts_of_lane, steps_of_pass
from .snapshots import Snapshots
from .steps import WHOLE_LOOP, Steps, Window
from .tensors import DELTA, ROUNDED, STATE, Held

# of Adam's second moments the logarithm, from SMALLEST: a codec can round its small changes
MOMENTS = ("viaduct.first_moment.", "viaduct.log_second_moment.")
SMALLEST = 1e-16        # below the square of Adam's eps a second moment has no effect
ADAM = ("Adam", "AdamW")
# lr / (1 - momentum) is the length of an outer step; it stays between 1 and 1.75
OUTER_LR, OUTER_MOMENTUM = 0.7, 0.6
SHORT_ROUND = 10        # steps; base/pace.h has the reason, and the same rule


class Outer:
    """How many steps a round has at most, and what the servers do with the changes."""

    @staticmethod
    def of(every: Optional[int], lr: Optional[float], momentum: Optional[float]
           ) -> Optional["Outer"]:
        """From the arguments of viaduct.join and sync.between of the spec; None: synchronous."""
        text = os.environ.get("VIADUCT_LOCAL_STEPS", "")
        said = dict(pair.split("=") for pair in text.split(",") if pair)
        known = int(said.get("every", 0))
        if every is not None and known and every != known:
            raise ValueError(f"viaduct.join: every={every}, but sync.between.every of the spec is "
                             f"{known}. Leave one of them out.")
        every = known or 1 if every is None else every
        if every == 1:
            return None
        return Outer(every, float(said.get("lr", OUTER_LR)) if lr is None else lr,
                     float(said.get("momentum", OUTER_MOMENTUM)) if momentum is None else momentum,
                     "span_epochs" in said)

    def __init__(self, every: int, lr: float, momentum: float, span_epochs: bool) -> None:
        if not 2 <= every <= 1000 or lr <= 0 or not 0 <= momentum < 1:
            raise ValueError(f"viaduct.join: every={every}, outer_lr={lr}, outer_momentum="
                             f"{momentum}. every is from 1 to 1000, the rate is above 0, and the "
                             "momentum is from 0 to below 1.")
        self.every, self.span_epochs = every, span_epochs
        self.rules = Rules(KINDS["SGD"], momentum > 0, momentum > 0)
        self._lr, self._momentum = lr, momentum

    def settings(self, steps: int) -> Settings:
        """Of a round with so many steps."""
        if steps >= SHORT_ROUND:
            return Settings(self._lr, 0.0, self._momentum, 0.0, 0.0)
        return Settings(self._lr + self._momentum / 3, 0.0, self._momentum / 2, 0.0, 0.0)


def unused_outer(outer: Optional[Outer], lr: Optional[float], momentum: Optional[float]
                 ) -> Iterator[str]:
    """Which of the arguments of viaduct.join, or of the spec's values, have no effect."""
    text = os.environ.get("VIADUCT_LOCAL_STEPS", "")
    said = dict(pair.split("=") for pair in text.split(",") if pair)
    for name, given, default in (("lr", lr, OUTER_LR), ("momentum", momentum, OUTER_MOMENTUM)):
        if given is not None and outer is None:
            yield f"outer_{name} of viaduct.join has no effect without local steps (every=)."
        elif given is not None and float(said.get(name, default)) not in (default, given):
            yield (f"sync.between.outer.{name} of the spec has no effect: outer_{name}={given} of "
                   "viaduct.join counts.")


def has_moments(optimizer: Any) -> bool:
    return (any(kind.__module__.startswith("torch.optim.") and kind.__name__ in ADAM
                for kind in type(optimizer).__mro__)
            and not any(g.get("amsgrad") for g in optimizer.param_groups))


def moments_of(held: List[Held], optimizer: Any) -> List[Held]:
    """What the run holds of Adam's state; the binding fills it."""
    if not has_moments(optimizer):
        return []
    return [Held(which + h.name, h.dims, STATE | DELTA | ROUNDED, place=h.place)
            for h in held if not h.flags and not h.alias for which in MOMENTS]


# A GPU rounds exp and log differently from a CPU. Both run on the parameter's device, so that the
# weights do not depend on where the lanes are summed.
def state_of(param: torch.Tensor, mean: torch.Tensor, log_square: torch.Tensor, betas: Any
             ) -> Dict[str, torch.Tensor]:
    """Adam's moments, from those that the run holds."""
    state = {"exp_avg": torch.zeros_like(param), "exp_avg_sq": torch.zeros_like(param)}
    first, second = map(parallel.local, state.values())
    mean, log_square = mean.to(first.device), log_square.to(first.device)
    first.copy_(mean)
    second.copy_(torch.maximum(log_square.exp() * SMALLEST,
                               mean.square() * least_square(*map(float, betas))))
    return state


def held_of(state: Dict[str, torch.Tensor]) -> Tuple[torch.Tensor, torch.Tensor]:
    """The reverse, in fp32."""
    mean, square = (parallel.local(state[key]).float() for key in ("exp_avg", "exp_avg_sq"))
    return mean, (square / SMALLEST).clamp(min=1).log()


class LocalSteps(Steps):
    """Owns the round under way."""

    _undivided = _local = True

    def __init__(self, *arguments: Any, outer: Outer, **options: Any) -> None:
        self._outer = outer
        self.turn = 0           # of the lane under way, from 0
        self._lane_now, self._lr = 0, 0.0
        super().__init__(*arguments, **options)
        self._snapshots = Snapshots(self.rank, [p for _, p in self.weights.trained])
        index = {h.name: i for i, h in enumerate(self._held)}
        # of a parameter: its place among the trained ones, and the places of its moments
        self._moments: List[Tuple[int, int, int, torch.Tensor]] = [
            (at, *(index[which + self._held[i].name] for which in MOMENTS), p)  # type: ignore[misc]
            for at, (i, p) in enumerate(self.weights.trained)
            if MOMENTS[0] + self._held[i].name in index]

    def _check_used(self) -> None:
        """The script's optimizer passes over parameters without gradient by itself."""

    def _mark_used(self, samples: int) -> None:
        """Here this tensor has the steps that Adam has made of each parameter."""
        counts = self.weights.view(self._used).clone()
        for at, _, _, param in self._moments:
            if self.optimizer.state.get(param):
                counts[at] = float(self.optimizer.state[param]["step"])
        self._sum.replace(self._used, counts, samples)

    def start(self) -> None:
        if self._part is not None:
            raise RuntimeError(f"the loop over run.loader(...) was left in step {self.step_name} "
                               f"and begun anew. {WHOLE_LOOP}")
        super().start()

    def plan(self, size: int) -> Iterator[Part]:
        """Without the turns that snapshots have made unnecessary."""
        here = self._lane_now, self.now.step + self.turn
        return itertools.dropwhile(lambda p: (p.lane, p.step) < here, super().plan(size))

    # ---- snapshots ----
    def _tensors(self) -> List[torch.Tensor]:
        """All that a local step changes in the model."""
        own = self.weights.trained + self.weights.buffers + self.weights.integers
        return [parallel.local(t.detach()) for _, t in own]

    def _params(self) -> List[torch.Tensor]:
        return [p for group in self.optimizer.param_groups for p in group["params"]]

    def _state(self) -> Any:
        self.weights.adopt()
        self._losses = [(float(loss), factor) for loss, factor in self._losses]
        shared = dict(self.optimizer.state)     # what remains belongs to no parameter
        params = [(shared.pop(p, None), p.grad is not None) for p in self._params()]
        if any(isinstance(key, torch.Tensor) for key in shared):
            raise TypeError("it has state for tensors outside its parameter groups")
        tensors = [t.cpu() for t in self._tensors()]
        return tensors, params, shared, self._followers.ahead(), self._losses, self._lr

    def _restore(self, lane: int) -> int:
        """Returns how many steps of the round the lane has made already."""
        steps, state = self._snapshots.load(lane)
        if not steps:
            return 0
        tensors, params, shared, followers, self._losses, self._lr = state
        for own, saved in zip(self._tensors(), tensors):
            own.copy_(saved)
        self.optimizer.state.clear()
        self.optimizer.state.update(shared)
        for param, (saved, had_gradient) in zip(self._params(), params):
            if saved is not None:
                self.optimizer.state[param] = saved
            # after zero_grad(set_to_none=False), the optimizer also moves unused parameters
            param.grad = torch.zeros_like(param) if had_gradient else None
        self._followers.restore(followers)
        self.rank.local_step(self._lr)
        return steps

    # ---- a lane ----
    def _begin_lane(self, again: bool) -> None:
        """again: this process has had another lane in this round."""
        if again:
            self._followers.rewind()
            self.weights.load(self.now.weights)
        self.optimizer.state.clear()
        counts = self.weights.view(self._used)
        for at, first, second, param in self._moments:
            if not counts[at]:
                continue
            group = next(g for g in self.optimizer.param_groups
                         if any(p is param for p in g["params"]))
            there = param.device if group.get("capturable") or group.get("fused") else "cpu"
            state = state_of(param, self.weights.view(first), self.weights.view(second),
                             group["betas"])
            self.optimizer.state[param] = {
                "step": torch.tensor(float(counts[at]), device=there), **state}

    def _lane(self, lane: int, fetcher: Fetcher, size: int) -> Iterator[Any]:
        if not self._sum.begin(self.rank, lane):
            raise RuntimeError(f"the loop over run.loader(...) was left in step {self.step_name} "
                               f"and begun anew. {WHOLE_LOOP}")
        self._losses, self._divisor = [], 0.0
        self._begin_lane(lane != self.now.lanes[0])
        self._lane_now, done = lane, self._restore(lane)
        if done:
            fetcher.plan_again()
        for self.turn in range(done, self.now.local_steps):
            step = self.now.step + self.turn
            for part in parts_of_lane(step, lane, self.rank.span(step, lane), size, self._share,
                                      self._undivided):
                batch = fetcher.get(part)
                self._part = part
                self._window.samples += part.whole
                self.seed()
                yield batch
                self._part = None
            if not self._window.samples:        # no gradient is half accumulated
                self._snapshots.after_step(lane, self.turn + 1, self._state)
        self.turn = 0
        self.weights.adopt()
        if self._window.samples:
            raise RuntimeError("optimizer.step() was not called after the last batch before step "
                               f"{self.now.step + self.now.local_steps + 1}, when the sites "
                               "exchange, and its gradient would be lost. Call it after every "
                               "loss.backward().")
        self._check_weights(True, frozen_only=True)
        for _, param in self.weights.trained:
            param.grad = None

    @property
    def step_name(self) -> int:
        return self.now.step + self.turn + 1

    def _together(self, step: int) -> int:
        return self.rank.steps_ahead(step)

    def _samples(self, lane: int) -> int:
        steps = range(self.now.step, self.now.step + self.now.local_steps)
        return sum(self.rank.span(step, lane)[2] for step in steps)

    def _speaker(self) -> int:
        """The last lane: no step passes it over."""
        return self.rank.lanes - 1

    def _heard_step(self, totals: List[Any]) -> None:
        """Each local step has told its loss."""

    def _close_lane(self, lane: int) -> Any:
        samples = self._samples(lane)
        self._sum.add_changes(samples)
        self._sum.add_buffers(samples)
        for _, first, second, param in self._moments:
            state = self.optimizer.state.get(param)
            if state:
                mean, log_square = held_of(state)
                self._sum.replace(first, mean, samples)
                self._sum.replace(second, log_square, samples)
        self._settings = [self._outer.settings(self.now.local_steps)] * self._group_count
        return super()._close_lane(lane)

    # ---- what the script does in a turn ----
    def weigh(self, amount: float) -> None:
        """Each local step has its own loss; the run joins lanes by their samples."""

    def take_gradient(self) -> None:
        """After optimizer.step(), which has changed the weights."""
        window = self._close_window()
        if self._part is None:
            raise RuntimeError("optimizer.step() was called outside of the loop over "
                               "run.loader(...), where its change would be lost.")
        self._check_groups()
        self._lr = float(self.optimizer.param_groups[0]["lr"])
        self.rank.local_step(self._lr)
        self._count_loss(window)

    def _count_loss(self, window: Window) -> None:
        losses = [window.told] if window.told is not None else window.losses
        if losses and window.samples:
            self.loss = sum(losses) / len(losses)
            self._losses.append((self.loss, float(window.samples)))


def least_square(beta1: float, beta2: float) -> float:
    """Adam's second moment is at least this times the square of its first (Cauchy-Schwarz). Means
    over lanes of which one has never seen a parameter are not, and would make a huge step."""
    return max(0.0, (1 - beta2) * (1 - beta1 ** 2 / beta2) / (1 - beta1) ** 2) if beta2 else 0.0


def check_size(size: int, samples: int, batch: int, lanes: int, ranks: int) -> None:
    """A lane's samples of one step must fit into one micro-batch, which is one local step.

    samples: of a pass; ranks: that have different samples of one lane."""
    step = -(-samples // steps_of_pass(samples, batch))
    needed = -(-step // (lanes * ranks))
    if size < needed:
        raise ValueError(
            f"run.loader: batch_size={size}. With local steps every batch is a step, and a lane "
            f"has {needed} samples per step here (train.batch / train.lanes of the spec). Set "
            f"batch_size={needed}, or a smaller train.batch.")


def _numbers(optimizer: Any) -> List[Any]:
    return [{k: v for k, v in g.items() if isinstance(v, (int, float))}
            for g in optimizer.param_groups]


def after_step(given: Any, call: Callable[[], None]) -> Callable[[], None]:
    """Calls it after each step() of the optimizer inside any wrappers. Returns what ends that."""
    *wrappers, optimizer = chain = layers(given)
    before: List[Any] = []
    first = True        # the first step may set attributes up
    wrapper_marks: List[Any] = []

    def remember(*_: Any) -> None:
        if not first and not before:
            # A wrapper has no hooks, and works before and after the inner step. So its attributes
            # must stay the same from one step to the next.
            for wrapper, marks in zip(wrappers, wrapper_marks):
                attributes.check(wrapper, chain, marks)
            wrapper_marks[:] = [attributes.marks(wrapper, chain) for wrapper in wrappers]
        before.append((_numbers(optimizer), None if first else attributes.marks(optimizer, chain)))

    def compare(*_: Any) -> None:
        nonlocal first
        first = False
        numbers, marks = before.pop()
        if marks is not None:
            attributes.check(optimizer, chain, marks)
        if numbers != _numbers(optimizer):
            raise ValueError(
                f"viaduct.join(every=...): {type(optimizer).__name__} counts its steps in its "
                "parameter groups. Its other state begins anew with each round, so the two would "
                "not fit. Take an optimizer that keeps its counts in its state.")
        call()

    handles = [optimizer.register_step_pre_hook(remember),
               optimizer.register_step_post_hook(compare)]

    def end() -> None:
        for handle in handles:
            handle.remove()

    return end
