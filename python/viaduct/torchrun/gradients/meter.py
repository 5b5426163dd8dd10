"""Measures what crosses the link in a program's first steps, and says what could stay at home."""
from __future__ import annotations

import contextlib
import functools
import threading
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from ...common.messages.mail import WorldLost
from ...common.messages.place import Place
from ...common.size_text import size_text
from ...common.tensors.local_shards import local
from .. import channel
from ..group.observers import Observer, Treatment
from ..layout.dimensions import is_much_less
from . import callers
from .mesh import advice

WATCHED_STEPS = 100
WATCHED_CALLS = 100_000
IN_A_ROW = 3                # steps; an evaluation or a save lies in fewer
PATIENCE_S = 30.0           # for a whole step of a program that shards
MUCH_BYTES = 1 << 20        # gathered in each step, whatever the model
LITTLE_BYTES = 256          # losses and counts
GATHERS = ("gather", "scatter", "all_to_all")
# By a part of the path of their files: the name, and the calls with which they shard.
SHARDERS = {"/torch/distributed/fsdp/": ("FSDP", GATHERS),
            "/torch/distributed/_composable/fsdp/": ("FSDP", GATHERS),      # before PyTorch 2.6
            # Its plain scatter only distributes the first weights.
            "/torch/distributed/tensor/parallel/": (
                "tensor parallelism", ("gather", "all_to_all", "reduce")),
            "/deepspeed/runtime/zero/": ("ZeRO", GATHERS),
            "/zero_redundancy_optimizer.py": ("ZeroRedundancyOptimizer", ("broadcast",))}


@dataclass
class _Step:
    size_bytes: int = 0
    gathered_bytes: int = 0


def _sharder(call: str) -> str:
    return next((name for frame in callers.frames() for path, (name, calls) in SHARDERS.items()
                 if path in frame.f_code.co_filename and any(each in call for each in calls)), "")


def _shards_by_hand(call: str) -> bool:
    """Returns whether this call shards by hand. It is known at once, as steps may take minutes."""
    return call == "reduce_scatter" or (call == "all_gather" and any(
        frame.f_code.co_filename.endswith("/torch/optim/optimizer.py")
        for frame in callers.frames()))


@functools.lru_cache(1024)
def _origin(call: str, stack: int) -> tuple[str, str]:
    """Returns the line and the sharder of the present call. `stack` is for the cache."""
    return f"{call} at {callers.line()}", _sharder(call)


class Meter(Observer):
    """Counts the bytes that cross. Only rank 0 gives notices: the others would say the same."""

    def __init__(self, place: Place) -> None:
        self._place = place
        self._deadline = time.monotonic() + PATIENCE_S
        self._open = _Step()
        self._recent: deque[_Step] = deque(maxlen=IN_A_ROW)
        self._steps, self._first_step = 0, channel.steps()
        self._weights_bytes: dict[int, int] = {}    # by the id of a parameter of this step
        self._calls = 0
        self._is_cheap = False      # the gradients of replicas would need far more bytes
        self.sharder = ""
        self._largest_gather = (0, "")
        self.summed_bytes = 0       # in sums and messages that nobody has announced
        self.largest_sum = (0, "")
        register_optimizer_step_post_hook(self._after_step)

    def crosses(self, ranks: Sequence[int], call: str, size_bytes: int,
                treatment: Treatment | None) -> None:
        # Steps are not counted if the program has no optimizer.
        self._calls += 1
        if self._steps > WATCHED_STEPS or self._calls > WATCHED_CALLS:
            return
        self._open.size_bytes += size_bytes
        if treatment:
            return
        where, sharder = _origin(call, callers.quick_stack())
        if "reduce" in call or call in ("send", "recv"):
            self.summed_bytes += size_bytes
            self.largest_sum = max(self.largest_sum, (size_bytes, where))
        if not sharder and size_bytes >= MUCH_BYTES and _shards_by_hand(call):
            sharder = f"the program ({where})"
        if sharder or any(each in call for each in GATHERS):
            self._open.gathered_bytes += size_bytes
            self._largest_gather = max(self._largest_gather, (size_bytes, where))
        if sharder and not self.sharder:
            self.sharder = sharder
            timer = threading.Timer(max(self._deadline - time.monotonic(), PATIENCE_S / 3),
                                    self.conclude)
            timer.daemon = True
            timer.start()

    def _after_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Judges each step that an earlier hook has counted. One may have several such calls."""
        if torch.compiler.is_compiling() or self._steps > WATCHED_STEPS:
            return
        if channel.steps() > self._first_step + self._steps:
            self._steps += 1
            self._recent.append(self._open)
            self._open = _Step()
            self._judge(sum(self._weights_bytes.values()))
            self._weights_bytes = {}
        self._weights_bytes.update({id(each): local(each).numel() * each.element_size()
                                    for group in optimizer.param_groups
                                    for each in group["params"]})

    def _judge(self, weights_bytes: int) -> None:
        self._is_cheap = is_much_less(self._recent[-1].size_bytes, weights_bytes)
        if self.sharder and self._steps > 1 and self._recent[-1].gathered_bytes:
            self.conclude()
        if self._place.rank or len(self._recent) < IN_A_ROW:
            return
        least = min(self._recent, key=lambda step: step.gathered_bytes)
        if not (self.sharder and self._is_cheap) and least.gathered_bytes >= max(
                min(weights_bytes / 2, MUCH_BYTES), LITTLE_BYTES):
            channel.notice("sharded", f"the program gathers across sites "
                           f"({self._largest_gather[1]}): {size_text(least.size_bytes)} cross the "
                           "link in each step, each way. Gather in a group of one site's ranks. If "
                           f"these are weights: {advice(self._place)}.")

    def conclude(self) -> None:
        """Gives the notice about sharding, also if the steps are slow or the run is short."""
        if not self.sharder or self._is_cheap or self._place.rank:
            return
        if self._steps > 1:
            amount = f"{size_text(self._recent[-1].size_bytes)} cross the link in each step"
        else:
            total = sum(step.size_bytes for step in [*self._recent, self._open])
            amount = f"{size_text(total)} have crossed the link before the second step has ended"
        with contextlib.suppress(WorldLost):
            channel.notice("sharded", f"{self.sharder} shards across sites: {amount}, each way. "
                           f"{advice(self._place)}. Then only gradients cross, and a codec or "
                           "local steps can shrink them.")
