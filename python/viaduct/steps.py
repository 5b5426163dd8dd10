"""The steps of a run as turns of the user's loop.

    step    weights and schedule as of its beginning, the same for all ranks
      lane    a fixed share of the step's samples; this rank may have several, and others tomorrow
        turn    a micro-batch: once through the user's loop

Whatever a turn changes (schedule, scaler, buffers, random numbers) is put back before the next turn
of the step, so a turn's gradient depends on its samples and on the step alone.
"""
from __future__ import annotations

import math
import os
from typing import Any, Callable, Iterator, List, NamedTuple, Optional, Tuple

import torch

from . import ending, frozen, library, parallel
from .errors import EXIT_AGAIN, GANG_OVER, OWN_LOOP, ViaductError, exit_now
from .follow import Averages, Followers, pack, unpack
from .gpu import Gpu, weights_and_sum
from .loader import ALL_PASSES, Fetcher, seed_all
from .optimizer import KINDS, Rules, Settings, difference, settings_of
from .parts import Part, parts_ahead, parts_of_lane, seed_of
from .sums import unused
from .tensors import FROZEN, Arena

WHOLE_LOOP = ("The loop must be `for batch in run.loader(...)`, and run to its end, because a step "
              "can take more iterations than len(loader) counts. next(batches), Lightning's loop "
              f"and early stopping do not work here. {OWN_LOOP}")


class Window:
    """What came since the last optimizer.step(): one turn, or several that the script gathers."""

    def __init__(self) -> None:
        self.samples = 0
        self.weight: Optional[float] = None     # given by the script, for instance tokens
        self.losses: List[torch.Tensor] = []    # as they went into backward()
        self.told: Optional[torch.Tensor] = None

    @property
    def divisor(self) -> float:
        """The script's loss is a mean over so many samples or tokens."""
        return float(self.samples) if self.weight is None else self.weight


class ClosedLane(NamedTuple):
    """Its losses are read after the last lane, because to read one waits for the GPU."""

    losses: List[Tuple[torch.Tensor, float]]    # each with its factor
    samples: int
    weight: float

    def totals(self) -> library.Totals:
        loss = parallel.mean(sum((float(value) * factor for value, factor in self.losses), 0.0))
        finite = math.isfinite(loss)
        return library.Totals(loss_sum=loss if finite else 0.0, samples=self.samples,
                              nonfinite=0 if finite else self.samples, weight=self.weight)


class LossScale:
    """The GradScaler's scale in one step. To read it waits for the GPU. So with `once`, only the
    first micro-batch reads it, and the others are checked when the step ends."""

    def __init__(self, once: bool) -> None:
        self._once, self._value = once, 1.0
        self._seen: List[torch.Tensor] = []

    def of(self, optimizer: Any) -> float:
        scale = getattr(optimizer, "grad_scale", None)
        if not self._once or not torch.is_tensor(scale):
            return 1.0 if scale is None else float(scale)
        if not self._seen:
            self._value = float(scale)
        self._seen.append(scale.clone())
        return self._value

    def begin_step(self) -> None:
        self._seen = []

    def end_step(self, step: int) -> None:
        if len(self._seen) > 1 and (torch.stack(self._seen) != self._value).any():
            raise RuntimeError(f"the GradScaler's scale differs between batches of step {step}. "
                               "Change it only in scaler.update(), after scaler.step().")


class Steps:
    """Owns the step under way. Everything here happens in the script's main thread."""

    _undivided = False      # a lane's samples of one step are one micro-batch
    _local = False          # a lane contributes changes, not gradients

    def __init__(self, rank: library.Rank, arena: Arena, optimizer: Any, rules: Rules,
                 scales: bool, schedule: int, used: int, ignored: frozen.Named,
                 gpu: Optional[Gpu] = None) -> None:
        """scales: there is a GradScaler; schedule, used: places of these tensors in the arena;
        ignored: parameters that the run does not hold; gpu: where the library sums."""
        self.rank, self.optimizer = rank, optimizer
        self._rules, self._scales = rules, scales
        self._schedule, self._used = schedule, used
        self._room = arena.held[schedule].dims[0]
        self._held = arena.held
        self._group_count = len(optimizer.param_groups)
        theirs = {id(p) for g in optimizer.param_groups for p in g["params"]}
        idle = [(h.name, h.tensor) for h in arena.held if h.flags == FROZEN] + ignored
        self._idle = [(name, tensor) for name, tensor in idle if id(tensor) in theirs]
        self.weights, self._sum = weights_and_sum(rank, arena, gpu, self._local)
        self._scale = LossScale(once=gpu is not None)
        self._followers: Optional[Followers] = None
        self._kept: Optional[Tuple[bytes, bool]] = None     # for followers that do not exist yet
        self._part: Optional[Part] = None
        self._window = Window()
        self._stepped = Window(), 0     # the last closed window, and its place in _losses
        self._settings: Optional[List[Settings]] = None
        self.clip = 0.0
        self._turns = 0
        self.loss: Any = math.nan   # mean over this rank's part of the last step
        self._losses: List[Tuple[torch.Tensor, float]] = []     # of the lane, each with its factor
        self._divisor, self._weighted = 0.0, False
        self._share = parallel.share()
        self.advance()

    @property
    def started(self) -> bool:
        """The loop has begun in this process."""
        return self._followers is not None

    # ---- for checks.py ----
    @property
    def rules(self) -> Rules:
        return self._rules

    @property
    def scales(self) -> bool:
        return self._scales

    @property
    def turn_samples(self) -> int:
        """0 outside of a turn."""
        return self._part.count if self._part else 0

    @property
    def weighted(self) -> bool:
        return self._window.weight is not None

    def schedules(self) -> bytes:
        return self._followers.schedules()

    def first_settings(self) -> Any:
        return self._followers.first()

    def changed_names(self) -> List[str]:
        return [self._held[i].name for i in self.weights.changed(True, restore=False)]

    # ---- between steps ----
    def _wait(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """When this launch of the ranks is over, so is the process: its successor begins with the
        script's first line."""
        try:
            return call(*arguments)
        except ViaductError as why:
            if why.code == GANG_OVER:
                exit_now(EXIT_AGAIN)
            raise

    def advance(self) -> None:
        """Waits for the next step's weights and puts them into the model."""
        self.now = now = self._wait(self.rank.next)
        # Stopped, and what was trained is saved; or a drill, which must publish no model.
        if now.finished and (now.step < now.steps or "VIADUCT_REHEARSAL" in os.environ):
            self.rank.leave()
            raise ending.stopped()
        self.weights.load(now.weights)
        data = unpack(bytes(self.weights.view(self._schedule).round().to(torch.uint8).tolist()))
        if data and self._followers:
            self._followers.go_on(data, now.skipped)
        elif data:
            self._kept = data, now.skipped
        elif self._followers:
            self._followers.restart()
        if now.step:
            self._check_used()

    def _check_used(self) -> None:
        """torch's optimizers pass over a parameter without gradient; the servers cannot."""
        earlier, never = unused(self.weights.view(self._used))
        groups = settings_of(self.optimizer.param_groups)
        trained = [self._held[i] for i, _ in self.weights.trained]
        moments = self._rules.momentum or self._rules.kind != KINDS["SGD"]
        wrong = [trained[i].name for i in sorted(earlier + never)
                 if groups[trained[i].group].weight_decay or (moments and i in earlier)]
        if wrong:
            names = ", ".join(wrong[:5]) + (", ..." if len(wrong) > 5 else "")
            raise ValueError(
                f"parameters without a gradient in step {self.now.step}: {names} ({len(wrong)} in "
                "all). PyTorch's optimizer leaves such parameters alone in that step; the "
                "parameter servers would apply weight decay and momentum. Freeze them before "
                "viaduct.join (p.requires_grad_(False)), or let them take part in every loss: "
                f"loss = loss + 0 * p.sum(). Then decay and momentum do apply. {OWN_LOOP}")

    def start(self) -> None:
        """The loop begins, or begins again after the end of a pass."""
        if self._followers is None:
            self._followers = Followers(self.optimizer)
            self._averages = Averages({id(h.tensor) for h in self._held})
            if self._followers.scales and not self._scales:
                raise RuntimeError("create the GradScaler before viaduct.join: the parameter "
                                   "servers must know that steps may be skipped.")
            if self._kept:
                self._followers.go_on(*self._kept)
        if self.now.step:
            self._followers.begin()
        else:
            self._followers.begin_run()
        self.weights.begin()
        self._check_weights(True)
        self._window = Window()

    def _check_weights(self, all_of_them: bool, frozen_only: bool = False) -> None:
        if all_of_them:
            self._averages.check()
        changed = [self._held[i].name for i in self.weights.changed(all_of_them, frozen_only)]
        if changed:
            raise RuntimeError(
                f"the script has changed '{changed[0]}' itself at step {self.step_name} "
                f"({len(changed)} parameters in all). In a run only optimizer.step() changes "
                "weights, at the parameter servers. Load weights before viaduct.join; keep "
                "them within limits by torch.nn.utils.parametrize; give averages of them to "
                f"viaduct.join(ema=...). {OWN_LOOP}")

    # ---- the loop ----
    def plan(self, size: int) -> Iterator[Part]:
        """All turns from now on, if the lanes stay."""
        return parts_ahead(self.rank.span, self.now.step, self.now.steps, self.now.lanes, size,
                           self._share, self._together, self._undivided)

    def _together(self, _step: int) -> int:
        """How many steps a lane makes from this one on, before it contributes."""
        return 1

    def _samples(self, lane: int) -> int:
        """That the lane contributes now."""
        return self.rank.span(self.now.step, lane)[2]

    def turns(self, fetcher: Fetcher, size: int, epoch: Optional[int]) -> Iterator[Any]:
        """Micro-batches to the end of pass `epoch`, or of the run."""
        if not self.rank.joined:
            return
        self.start()
        while not self.now.finished and epoch in (None, self.now.epoch):
            fetcher.be_at(self.now.step, self.now.lanes)
            self._scale.begin_step()
            closed = []
            for lane in self.now.lanes:
                yield from self._lane(lane, fetcher, size)
                closed.append(self._close_lane(lane))
            self._scale.end_step(self.step_name)
            totals = [lane.totals() for lane in closed]
            fetcher.passed(self.now.step + self.now.local_steps, self.now.lanes)
            self.rank.data_wait(fetcher.waited)
            fetcher.waited = 0.0
            if self._settings:
                self.rank.set_optimizer(self._settings, self.clip)
            self._wait(self.rank.contribute, totals)
            self._settings, self.clip = None, 0.0
            self._heard_step(totals)
            before = self.now.epoch
            self.advance()
            if epoch is None and self.now.epoch > before and not self.now.finished:
                self._check_schedule()

    def _heard_step(self, totals: List[library.Totals]) -> None:
        self.loss = (sum(t.loss_sum for t in totals)
                     / max(sum(t.weight or t.samples for t in totals), 1))

    def _check_schedule(self) -> None:
        """After a pass, in a loop over all. A schedule by pass would step behind that loop."""
        names = self._followers.unused()
        if names:
            raise RuntimeError(f"{names} made no step in the first epoch, because {ALL_PASSES} "
                               "Then call schedule.step() between the epochs.")

    def _lane(self, lane: int, fetcher: Fetcher, size: int) -> Iterator[Any]:
        if not self._sum.begin(self.rank, lane):
            raise RuntimeError(f"the loop over run.loader(...) was left in step {self.step_name} "
                               f"and started again. {WHOLE_LOOP}")
        self._losses, self._divisor = [], 0.0
        for part in parts_of_lane(self.now.step, lane, self.rank.span(self.now.step, lane), size,
                                  self._share, self._undivided):
            batch = fetcher.get(part)
            if part.index or lane != self.now.lanes[0]:
                self._followers.rewind()
                self.weights.put_back()
            self._part = part
            self._window.samples += part.whole
            if part.last and lane == self.now.lanes[-1]:
                self._sum.expect_last(lambda: self._window.divisor / self._followers.scale)
            self.seed()
            yield batch
            self._part = None
            self._turns += 1
            self.weights.adopt()
            self._check_weights(self._turns & (self._turns - 1) == 0)     # all: ever more rarely
            if not self._window.samples:        # after optimizer.step()
                for _, param in self.weights.trained:
                    param.grad = None
            self._sum.add_buffers(part.whole)
        if self._window.samples:
            raise RuntimeError(
                f"optimizer.step() was not called for the last {self._window.samples} samples of "
                f"lane {lane} in step {self.step_name}. A run gathers gradients by itself, over "
                f"train.batch of the spec ({self.rank.batch}): call optimizer.step() after every "
                "loss.backward(), and do not divide the loss.")

    @property
    def step_name(self) -> int:
        return self.now.step + 1

    def _speaker(self) -> int:
        """The first lane with samples: its turns decide on the schedule."""
        lane = 0
        while not self._samples(lane):
            lane += 1
        return lane

    def _close_lane(self, lane: int) -> ClosedLane:
        samples = self._samples(lane)
        if samples and lane == self._speaker():
            packed = pack(self._followers.ahead(), self._room)
            value = torch.frombuffer(bytearray(packed), dtype=torch.uint8).float()
            self._sum.replace(self._schedule, value, self.now.count)
            self._sum.replace_integers(self.now.count)
        self._mark_used(samples)
        self._sum.close()
        self.rank.lane_done(lane)
        return ClosedLane(self._losses, samples, self._divisor if self._weighted else 0.0)

    def _mark_used(self, samples: int) -> None:
        self._sum.mark_used(self._used, samples)

    # ---- what the script does in a turn ----
    def seed(self) -> None:
        """Random numbers of a turn, dropout's for instance, are the same on whatever rank."""
        if self._part:
            seed_all(seed_of(self.rank.seed, "turn", self._part))

    def heard(self, loss: torch.Tensor) -> None:
        """loss.backward() was called."""
        if self._part and self._window.samples and loss.requires_grad:
            self._window.losses.append(loss.detach())

    def told(self, loss: Any) -> bool:
        """Replaces the loss of this turn, before or after its step. False outside of a turn."""
        if not self._part:
            return False
        window, place = (self._window, None) if self._window.samples else self._stepped
        window.told = torch.as_tensor(loss).detach().clone()
        if place is not None:
            del self._losses[place:]
            self._count_loss(window)
        return True

    def weigh(self, amount: float) -> None:
        if not self._window.samples:
            raise RuntimeError("run.weight was called after optimizer.step() or outside of the "
                               "loop, so it has no batch to weigh. Call it before loss.backward().")
        if self._share[1] > 1:
            raise NotImplementedError("run.weight: ranks that shard one model (parallel.shard) "
                                      "weigh all samples alike in this version. Give all batches "
                                      "the same number of tokens.")
        self._window.weight = (self._window.weight or 0.0) + amount

    def norm_at_hand(self) -> float:
        """Of the gradient that the script has now, in this process."""
        grads = [parallel.local_gradient(p) for _, p in self.weights.trained
                 if p.grad is not None]
        norms = [torch.linalg.vector_norm(g.to_dense() if g.is_sparse else g).item() for g in grads]
        return math.sqrt(sum(n * n for n in norms))

    def _check_groups(self) -> None:
        """The run trains what the optimizer had at viaduct.join, and nothing else."""
        if len(self.optimizer.param_groups) != self._group_count:
            raise RuntimeError(f"the optimizer had {self._group_count} parameter groups at "
                               f"viaduct.join and has {len(self.optimizer.param_groups)} now. Call "
                               "add_param_group before viaduct.join.")
        for name, param in self._idle:
            if param.requires_grad:
                raise RuntimeError(
                    f"'{name}' was frozen at viaduct.join, and the run does not train it. Let it "
                    "require a gradient there, in a parameter group with lr=0 until its time has "
                    "come.")

    def _close_window(self) -> Window:
        window, self._window = self._window, Window()
        if window.samples:      # local steps may repeat a batch
            self._stepped = window, len(self._losses)
        return window

    def take_gradient(self) -> None:
        """optimizer.step(): the gradient of the window goes to the lane."""
        window = self._close_window()
        if self._part is None:
            raise RuntimeError("optimizer.step() was called outside of the loop over "
                               "run.loader(...). In a run the parameter servers make the steps.")
        if not window.samples:
            raise RuntimeError("optimizer.step() was called twice for one batch. Several steps on "
                               "one batch need local steps: viaduct.join(..., every=50).")
        self._check_groups()
        settings = settings_of(self.optimizer.param_groups)
        changed = difference(self._settings, settings) if self._settings else None
        if changed:
            raise RuntimeError(
                f"{changed} in step {self.step_name}. One step of the run can take several "
                "iterations of the loop. Compute settings from run.step, not from a loop counter. "
                "Step a scheduler in each iteration or between epochs: ReduceLROnPlateau after an "
                f"evaluation inside an epoch does not work. {OWN_LOOP}")
        self._settings = settings
        scale = self._scale.of(self.optimizer)
        weight = window.divisor
        self._weighted = self._weighted or window.weight is not None
        self._sum.add_gradient(weight / scale)
        if self._part.last:
            self._sum.send_gradient()
        self._divisor += weight
        self._count_loss(window)

    def _count_loss(self, window: Window) -> None:
        weight = window.divisor
        if not weight:          # no token counts in these samples: their mean is a NaN
            return
        if window.told is not None:
            self._losses.append((window.told, weight))
        elif window.losses:
            self._losses.append((sum(window.losses), weight / self._followers.scale))
