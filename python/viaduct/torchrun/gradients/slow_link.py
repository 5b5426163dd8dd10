"""Installs all that a codec or local steps need, and refuses a program that would not get them."""
from __future__ import annotations

import atexit
import os
import sys

import torch
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from ... import patches
from ...common.tensors.local_shards import local
from .. import channel
from ..group.observers import Order, observe
from ..group.timeouts import watchdog
from .by_hand import ByHand
from .ddp import DdpSums, Function
from .fsdp import FsdpSums
from .marks import Marks
from .mesh import advice
from .meter import Meter
from .models import Models, parameters_of
from .saves import Saves


class SlowLink:
    def __init__(self, models: Models, meter: Meter) -> None:
        self._models, self._meter, self._pid = models, meter, os.getpid()
        observe(Order.MARKS, Marks())
        observe(Order.DDP_SUMS, DdpSums(models))
        FsdpSums(models)
        self._by_hand = ByHand(lambda: meter.summed_bytes, self._refuse_own_sums)
        register_optimizer_step_post_hook(torch.compiler.disable(self._check_step))
        atexit.register(self._end)
        if models.local:
            observe(Order.SAVES, Saves(models))
            observe(Order.SITE_WAITS, models.waits)
            watchdog.repeat(models.waits.look)
            register_optimizer_step_pre_hook(torch.compiler.disable(models.before_step))
            register_optimizer_step_post_hook(torch.compiler.disable(models.after_step))
            patches.wrap("torch.distributed.distributed_c10d:_update_default_pg", self._set_world)
            patches.wrap("os:_exit", self._exit)

    def _check_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Refuses an unfit program after a step, since some optimizers sum gradients themselves."""
        models, meter = self._models, self._meter
        self._by_hand.close()
        if models.local and meter.sharder == "ZeroRedundancyOptimizer":
            models.refuse(f"{meter.sharder} divides each step among all sites",
                          "Use the optimizer inside it")
        if models.has_summed:
            return
        # Less than a byte for each weight is no gradient: libraries step once to make their state.
        if meter.summed_bytes > sum(local(each).numel() for each in parameters_of(optimizer)
                                    if each.requires_grad):
            self._refuse_own_sums()

    def _refuse_own_sums(self) -> None:
        models, meter = self._models, self._meter
        if not models.has_summed:
            models.refuse(f"{meter.sharder} shards it across sites" if meter.sharder else
                          f"its gradients bypass DDP and FSDP2 ({meter.largest_sum[1]})",
                          advice(models.place))

    def _set_world(self, original: Function, group: object) -> None:
        """Ends the local steps when destroy_process_group() sets the world to None.

        It does not in an error, because the others may never make this step.
        """
        original(group)
        if group is None and not _is_failing():
            for model, rounds in self._models.open.items():
                if not (self._models.place.rank or rounds.is_shown):
                    self._models.show(model, saves=False)
            self._models.finish(self._models.open, shows=True)

    def _exit(self, original: Function, status: int) -> None:
        try:
            if not status:
                self._end()
        finally:
            original(status)

    def _end(self) -> None:
        if os.getpid() != self._pid or _is_failing():
            return
        self._models.finish(self._models.open, shows=False)
        if not self._models.has_summed and self._meter.summed_bytes and not self._models.place.rank:
            channel.notice("slow-link/unused", "the codec or the local steps of sync.between had "
                           "no effect: no gradients of DDP or FSDP2 have crossed the link. "
                           "Use DDP or FSDP2, or remove these keys.")


def _is_failing() -> bool:
    error = sys.exc_info()[1] or getattr(sys, "last_value", None)
    return bool(error.code) if isinstance(error, SystemExit) else error is not None
