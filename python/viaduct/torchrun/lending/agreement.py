"""Gives all ranks the same shares in each step: those of the spec, or measured ones."""
from __future__ import annotations

import contextlib
import json
import time
from collections.abc import Iterator
from statistics import fmean, median

import torch

from ...common.messages.place import Place
from ...common.tensors.devices import is_gpu
from .. import channel
from ..folder import attach as folder
from ..group.running import streams
from ..step_times import link_clock
from .courier import Courier
from .deal import Shape, Totals, first_ranks
from .pace import Pace, Report
from .wishes import KEY, Wishes, refuse

KEPT = "shares"     # in the copy of a save


def describe(place: Place, totals: Totals) -> str:
    return ", ".join(f"{total / site.ranks:.3g} at {site.name}"
                     for site, total in zip(place.sites, totals))


def _machines(place: Place) -> list[list[object]]:
    return [[site.name, site.ranks] for site in place.sites]


def _kept_times(place: Place) -> list[float]:
    with contextlib.suppress(FileNotFoundError):    # a later training finds a newer copy
        kept = json.loads(folder.kept(KEPT) or "{}")
        if kept.get("sites") == _machines(place):
            return [float(each) for each in kept["batch_s"]]
    return []


class Agreement:
    """Sets one training's shares. Each site's first rank measures, and all ranks decide alike.

    Reports leave one step before they are used, so nobody waits for the link.
    """

    def __init__(self, place: Place, courier: Courier, wishes: Wishes, shape: Shape,
                 device: torch.device) -> None:
        self._place, self._courier, self._shape, self._device = place, courier, shape, device
        self._others = [rank for rank in range(place.size) if rank != place.rank]
        self._is_fixed = bool(wishes.shares)
        self._measures = not self._is_fixed and place.rank in first_ranks(shape)
        batch_s = self._meet([1 / wishes.shares[site.number] for site in place.sites]
                             if self._is_fixed else [])
        self._pace = Pace(shape, batch_s)
        self._left = self._pace.window_steps + 1    # until the report; the first step warms up
        self._own = Report(0.0, 0.0)
        self._steps: list[Report] = []
        self._batches_s: list[float] = []
        self._began_s = 0.0
        if not (place.rank or self._is_fixed):
            folder.keep(KEPT, self._state)
        self._tell()

    def _meet(self, batch_s: list[float]) -> list[float]:
        """Returns the times with which rank 0 begins."""
        if not self._place.rank:
            batch_s = batch_s or _kept_times(self._place)
            self._courier.send(self._others, "begin", self._courier.pack((self._shape, batch_s)))
            return batch_s
        shape, batch_s = self._courier.take(0, "begin")
        if shape != self._shape:
            refuse(f"rank {self._place.rank} has other settings than rank 0, with "
                   f"{self._shape.size} and {shape.size} micro-batches in a step")
        return batch_s

    def _state(self) -> list[bytes]:
        batch_s = self._pace.batch_s if self._pace.totals != self._shape.equal else ()
        return [json.dumps({"sites": _machines(self._place), "batch_s": batch_s}).encode()]

    def _tell(self) -> None:
        place, pace, shape = self._place, self._pace, self._shape
        if place.rank:
            return
        if pace.has_given_up:
            channel.notice("lend/no-gain", "other shares have not shortened the steps as "
                           "predicted, perhaps because the batches are too large for the link, or "
                           "the steps too short for the checks of borrowed micro-batches. "
                           "Each rank's micro-batches in a step are again "
                           f"{describe(place, pace.totals)}.")
        elif pace.totals != shape.equal:
            channel.notice("lend/shares", "slower sites lend micro-batches, so samples cross the "
                           f"link. Each rank's micro-batches in a step were {shape.size}, and are "
                           f"now {describe(place, pace.totals)}.")
        elif self._is_fixed and len(set(pace.batch_s)) > 1:
            channel.notice("lend/unused", f"{KEY} has no effect: with {shape.size} micro-batches "
                           "in a step, equal shares are closest to those of the spec. Use smaller "
                           "micro-batches, and accumulate more of them.")

    def begin_step(self) -> Totals:
        """Returns the totals of the step that begins."""
        if self._is_fixed:
            return self._pace.totals
        now_s, batches_s = time.monotonic(), self._batches_s
        # A step's first micro-batch also receives buffers, or merges.
        self._steps.append(Report(fmean(batches_s[1:] or batches_s or [0.0]),
                                  now_s - self._began_s))
        self._began_s, self._batches_s = now_s, []
        if self._left == 0 and self._measures:
            self._own = Report(*map(median, zip(*self._steps[-self._pace.window_steps:])))
            self._courier.send(self._others, "report", self._courier.pack(self._own))
        elif self._left < 0:
            self._pace.hear([self._courier.take(rank, "report") if rank != self._place.rank
                             else self._own for rank in first_ranks(self._shape)])
            self._left, self._steps = self._pace.window_steps, []
            self._tell()
        self._left -= 1
        return self._pace.totals

    def _busy_s(self) -> float:
        if is_gpu(self._device):
            streams.await_kernels(self._device)
        return time.monotonic() - link_clock.spent_ns() / 1e9

    @contextlib.contextmanager
    def timed(self) -> Iterator[None]:
        """Times a micro-batch that sums no gradients."""
        began_s = self._busy_s() if self._measures else 0.0
        yield
        if self._measures:
            self._batches_s.append(max(self._busy_s() - began_s, 0.0))
