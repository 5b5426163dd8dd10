"""A rank's samples, losses and learning rate, on their way into the commit records."""
from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, TypedDict

import torch

from ....common.tensors import devices
from ..notes import ReaderFields
from .epoch_loss import EpochLoss, LossWindow, Readers, SealedLoss
from .sample_count import SampleCount

MOST_UNREAD = 1024      # losses; outside a run, no seal reads them


class _LaterState(TypedDict, total=False):
    epoch_loss: dict[str, Any]      # absent: not known
    sealed_loss: dict[str, Any]
    step_epoch: int
    counted: bool
    in_epoch: list[float]           # the part of "sealed" that steps of that epoch have trained
    carried: int                    # samples behind an earlier end, which the next step trains
    deferred: int                   # samples that count only if a step follows
    ahead: int                      # samples that the script holds, and that no line has


class MetricsState(_LaterState):
    """Each list has samples, the sum of losses, and the weight of that sum."""

    open: list[float]
    sealed: list[float]     # but not yet told
    taken: int              # samples that no exchange between the sites has counted yet


def _nothing() -> list[float]:
    return [0, 0.0, 0.0]


def share_of(ranks: Sequence[MetricsState], readers_then: int, reader: int,
             readers: int) -> MetricsState:
    """One reader's part of what a site has not told, if it had other ranks then."""
    def part(counts: Sequence[float], of_readers: int) -> int:
        each, more = divmod(round(sum(counts) * of_readers / len(ranks)), readers)
        return each + (reader < more)

    sealed = [each["sealed"] for each in ranks]
    known = [each for each in sealed if each[2]] or sealed      # of a pipeline, by one stage
    losses = [sum(each[i] for each in known) / len(known) * readers_then / readers for i in (1, 2)]
    staying = min(readers_then, readers)    # the others' uncommitted batches are dealt again
    return {"open": _nothing(),
            "sealed": [part([each[0] for each in sealed], readers_then), *losses],
            "taken": part([each["taken"] for each in ranks], staying),
            "carried": part([each.get("carried", 0) for each in ranks], staying),
            "deferred": part([each.get("deferred", 0) for each in ranks], staying),
            "ahead": part([each.get("ahead", 0) for each in ranks], staying),
            "counted": any(each.get("counted") for each in ranks)}


class _Mark:
    """The open sums at the end of a step. They lack the first `unread` of the unread losses."""

    def __init__(self, sums: list[float], unread: int = 0) -> None:
        self.sums, self.unread = list(sums), unread


class _FiniteSteps:
    """Finds out whether some step had only finite losses. A step of a GAN has several."""

    def __init__(self) -> None:
        self._step, self._earlier, self._newest = -1, False, False

    def add(self, loss: float, step: int) -> None:
        if step != self._step:
            self._step, self._earlier, self._newest = step, self.found, True
        self._newest &= math.isfinite(loss)

    @property
    def found(self) -> bool:
        return self._earlier or self._newest


class Metrics:
    """Values on a GPU are read at a seal, so that other steps do not wait for the device."""

    def __init__(self) -> None:
        self._open, self._sealed = _nothing(), _nothing()
        self.samples = SampleCount()    # restore() replaces it
        self._ahead = 0
        self._step, self._finite = 0, _FiniteSteps()    # the latter: since the seal
        self._optimizers: Sequence[torch.optim.Optimizer] = ()
        self._unread: list[tuple[torch.Tensor, int]] = []   # losses on one GPU, and their steps
        self._gpu_rate: float | None = None
        self._epoch: EpochLoss | None = EpochLoss()     # None: not known, or no local steps
        self._step_epoch, self._in_epoch, self._sealed_loss = 0, _nothing(), SealedLoss()
        self._step_end = _Mark(_nothing())
        self._epoch_end: _Mark | None = None    # None: no epoch has begun since the seal
        self.counted = False            # the losses' weights are from run.average(count=)
        self.window = LossWindow()      # rollback.py seals it

    def follow(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        """The learning rate of the first is reported."""
        self._optimizers = optimizers

    def add_samples(self, count: int) -> None:
        """Of one batch."""
        self._open[0] += count
        self.samples.add(count)

    def take_deferred(self) -> None:
        """Before an average."""
        self._add_earlier(self.samples.take_deferred())

    def take_deferred_last(self) -> int:
        """Before the last note, which leaves them out. Returns their number."""
        count = self.samples.deferred + self.samples.newly_deferred
        self._open[0] += self.samples.take_deferred()
        held = self._ahead + self.samples.unfinished
        self.hold_back(0)
        self.samples.take_back(held)
        return count + held

    def hold_back(self, ahead: int, were_sealed: bool = False) -> None:
        """Keeps the samples that the script has read ahead out of the lines.

        were_sealed: an earlier step took them. Those in a line already are left out of later lines.
        """
        if were_sealed:
            sealed = max(min(ahead - self._ahead, int(self._sealed[0])), 0)
            self._sealed = [self._sealed[0] - sealed, *self._sealed[1:]]
            self._in_epoch = [max(self._in_epoch[0] - sealed, 0), *self._in_epoch[1:]]
            self._ahead += sealed
        more = min(ahead - self._ahead, int(self._open[0]))
        self._open[0] -= more
        self._ahead += more

    def _add_earlier(self, samples: int) -> None:
        self._open[0] += samples
        self._step_end.sums[0] += samples

    def end_step(self, epoch: int) -> None:
        self._step += 1
        if epoch != self._step_epoch:
            self._step_epoch, self._epoch_end = epoch, self._step_end
            self._forget_earlier_epoch()
        self._step_end = _Mark(self._open, len(self._unread))

    def _forget_earlier_epoch(self) -> None:
        """A short last step reads beyond its pass, so its loss comes after that epoch's merge."""
        step_weight = self._open[2] - self._step_end.sums[2]
        if self._epoch and 0 < step_weight < self._epoch.own_weight:
            self._read_losses()
            self._epoch.own_sum = self._open[1] - self._step_end.sums[1]
            self._epoch.own_weight = step_weight

    def add_loss(self, total: float | torch.Tensor, weight: float) -> None:
        """Of one batch or step."""
        self._open[2] += weight
        self.window.weight += weight
        if self._epoch:
            self._epoch.own_weight += weight
        if type(total) is torch.Tensor and devices.is_gpu(total.device) and total.numel() == 1:
            if self._unread and (len(self._unread) == MOST_UNREAD
                                 or self._unread[0][0].device != total.device):
                self._read_losses()
            loss = total.detach().reshape(()).to(torch.float64, copy=True)
            self._unread.append((loss, self._step))
        else:
            self._read_losses()
            self._add(float(total.detach() if isinstance(total, torch.Tensor) else total),
                      self._step)

    def _add(self, total: float, step: int) -> None:
        self._open[1] += total
        self._finite.add(total, step)
        self.window.add(total)
        if self._epoch:
            self._epoch.own_sum += total

    def _read_losses(self) -> None:
        unread, self._unread = self._unread, []
        if not unread:
            return
        losses = torch.stack([loss for loss, _ in unread]).cpu().tolist()
        for loss, (_, step) in zip(losses, unread):
            self._add(loss, step)
        for mark in filter(None, (self._step_end, self._epoch_end)):
            mark.sums[1] += sum(losses[:mark.unread])
            mark.unread = 0

    def take_window(self, keep: bool = False) -> LossWindow:
        self._read_losses()
        window, self.window = self.window, self.window if keep else LossWindow()
        return window

    def note_rollback(self) -> None:
        """The epoch's sums have undone steps, so the report takes its mean from the lines."""
        self.take_window()
        self._sealed_loss.is_whole = False
        if self._epoch:
            self._epoch.is_whole = False

    def _rate(self) -> float | None:
        rate = self._optimizers[0].param_groups[0].get("lr") if self._optimizers else None
        if isinstance(rate, torch.Tensor) and devices.is_gpu(rate.device):
            if self._gpu_rate is None:
                self._gpu_rate = float(rate)
            return self._gpu_rate
        return float(rate) if isinstance(rate, (int, float, torch.Tensor)) else None

    def seal(self) -> None:
        """The steps so far will be committed by the next exchange."""
        self._read_losses()
        self._open[0] -= self.samples.seal()
        self._gpu_rate = None
        self._rate()
        has_finite = self._finite.found or (self._sealed[2] and not math.isnan(self._sealed[1]))
        self._sealed = [a + b for a, b in zip(self._sealed, self._open)]
        if not math.isfinite(self._sealed[1]):
            # core/core_own.c must know whether all were bad. NaN survives the ranks' sum.
            self._sealed[1] = math.inf if has_finite else math.nan
        self._finite = _FiniteSteps()
        # Batches behind the newest step were skipped.
        trained = [min(self._step_end.sums[0], self._open[0]), *self._open[1:]]
        self._in_epoch = ([a - b for a, b in zip(trained, self._epoch_end.sums)] if self._epoch_end
                          else [a + b for a, b in zip(self._in_epoch, trained)])
        self._open, self._step_end, self._epoch_end = _nothing(), _Mark(_nothing()), None

    def tell(self) -> ReaderFields:
        """For a note. Each sealed step is told once."""
        (samples, total, weight), self._sealed = self._sealed, _nothing()
        part, self._in_epoch = self._in_epoch, _nothing()
        fields: ReaderFields = {"samples": samples, "loss": [total, weight] if weight else None,
                                "lr": self._rate()}
        if self.counted:
            fields["counted"] = True
        if (part[0], part[2]) != (samples, weight):
            fields["epoch_samples"] = part[0]
            fields["epoch_loss"] = part[1:] if weight else None
        return fields

    def hear(self, epoch: int, readers: Readers) -> None:
        """What tell() gave at all readers. epoch: of the newest sealed step."""
        self._sealed_loss.hear(epoch, readers)

    def tell_taken(self) -> ReaderFields:
        """For a note that commits samples."""
        taken, carried = self.samples.tell()
        self._add_earlier(carried)
        return {"taken": taken, "carried": carried} if carried else {"taken": taken}

    def tell_last_taken(self) -> int:
        """For the last note, before tell(). A batch on which the script has left its loop was not
        trained, so it does not count."""
        passed, left_out = self.samples.tell_last(int(self._sealed[0]))
        self._sealed = [self._sealed[0] - left_out, *self._sealed[1:]]
        return passed

    @property
    def samples_since_step(self) -> int:
        """Without those that the newest step has read ahead. A seal resets it."""
        return int(self._open[0] - self._step_end.sums[0])

    def tell_round(self, merges: bool, epoch: int) -> ReaderFields:
        """For a note that commits samples."""
        if not merges:
            self._epoch = None
            return {}
        self._read_losses()
        self._epoch = self._epoch or EpochLoss(is_whole=False)
        told = self._epoch.tell(epoch)
        return {"round_loss": told} if told[1] else {}      # of a pipeline, one stage knows it

    def hear_round(self, readers: Readers) -> None:
        if self._epoch:
            self._epoch.hear(readers)

    def summary(self) -> dict[str, float]:
        """For the report, after the last round."""
        mean = self._epoch.mean if self._epoch else self._sealed_loss.mean
        return {} if mean is None else {"train_loss": mean}

    def state_dict(self) -> MetricsState:
        self._read_losses()
        state: MetricsState = {"open": self._open, "sealed": self._sealed,
                               "taken": self.samples.taken, "carried": self.samples.carried,
                               "step_epoch": self._step_epoch, "in_epoch": self._in_epoch,
                               "sealed_loss": dict(vars(self._sealed_loss)),
                               "counted": self.counted, "deferred": self.samples.deferred}
        if self._ahead:
            state["ahead"] = self._ahead
        if self._epoch:
            state["epoch_loss"] = dict(vars(self._epoch))
        return state

    def restore(self, state: MetricsState | None) -> None:
        """None: the state is of another rank, which tells its own."""
        self._epoch = EpochLoss(**state["epoch_loss"]) if state and "epoch_loss" in state else None
        state = state or {"open": _nothing(), "sealed": _nothing(), "taken": 0}
        self._sealed_loss = SealedLoss(**state.get("sealed_loss", {"is_whole": False}))
        self._step_epoch, self.counted = state.get("step_epoch", 0), state.get("counted", False)
        self._in_epoch = state.get("in_epoch", state["sealed"])
        self._step_end, self._epoch_end = _Mark(state["open"]), None
        self._unread, self._gpu_rate, self._ahead = [], None, state.get("ahead", 0)
        self._open, self._sealed = state["open"], state["sealed"]
        self.samples = SampleCount(state["taken"], state.get("carried", 0),
                                   state.get("deferred", 0))
