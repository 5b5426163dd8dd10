"""Sees that weights which were finite have become NaN. No step waits for a GPU.

A log cannot show that, because a Trainer leaves NaN out of its loss.
"""
from __future__ import annotations

import collections
import contextlib
import os
import threading
import time
import weakref
from collections.abc import Iterable, Iterator
from typing import Any, Callable, NamedTuple

import torch

from ..common.tensors import devices

EVERY_STEPS = 16    # a GPU's answer is read some steps later
EXIT_WAIT_S = 2.0
NODES_MAX = 100_000     # of a graph, in the search for its leaves
_TYPES = torch.float16, torch.bfloat16, torch.float32, torch.float64

Turns = list[tuple[int, bool]]      # from which step the weights had NaN, or none


class _Check(NamedTuple):
    step: int
    is_of_save: bool
    tensors: int
    counts: list[torch.Tensor]      # of the tensors with NaN; valid once the events have passed
    events: list[Any]


def _has_streams(device: torch.device) -> bool:
    return devices.is_gpu(device) and hasattr(getattr(torch, device.type, None), "current_stream")


def _plain(parameters: Iterable[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yields the tensors of this rank that hold numbers now. A sharded model frees the others."""
    for parameter in parameters:
        own = getattr(parameter, "_local_tensor", parameter)
        if (type(own) in (torch.Tensor, torch.nn.Parameter) and own.dtype in _TYPES
                and (own.is_cpu or _has_streams(own.device)) and own.layout == torch.strided
                and 0 < own.numel() * own.element_size() <= own.untyped_storage().nbytes()):
            yield own


@torch.no_grad()
def _begin(step: int, is_of_save: bool, parameters: Iterable[torch.Tensor]) -> _Check:
    groups = collections.defaultdict(list)
    for each in _plain(parameters):
        groups[each.device, each.dtype].append(each)
    check = _Check(step, is_of_save, sum(map(len, groups.values())), [], [])
    for (device, _), tensors in groups.items():
        # A norm is NaN only if a number is. An overflow gives infinity.
        count = torch.stack(torch._foreach_norm(tensors)).isnan().sum()
        if devices.is_gpu(device):
            count = devices.pinned_like(count).copy_(count, non_blocking=True)
            check.events.append(devices.module_of(device).current_stream(device).record_event())
        check.counts.append(count)
    return check


def leaves_of(outputs: object) -> list[torch.Tensor]:
    """Returns the tensors that a backward pass from these outputs gives a gradient."""
    given = outputs if isinstance(outputs, (list, tuple)) else [outputs]
    left = [node for each in given if (node := getattr(each, "grad_fn", None))]
    seen = set(left)
    while left and len(seen) < NODES_MAX:
        new = {node for node, _ in left.pop().next_functions if node} - seen
        seen |= new
        left += new
    return [node.variable for node in seen if hasattr(node, "variable")]


class Weights:
    """Checks the weights of one rank now and then, and after each save."""

    def __init__(self, had_nan: bool, tell: Callable[[Turns, int], None],
                 steps: Callable[[], int]) -> None:
        """Prepares the checks. had_nan: in the save of this start. steps: gives the run's step.

        tell: gets the turns, and the step of a save whose check is still open.
        """
        self._steps, self._pid, self._lock = steps, os.getpid(), threading.Lock()
        self._optimizers: weakref.WeakSet[Any] = weakref.WeakSet()
        self._by_hand: list[weakref.ref[torch.Tensor]] = []
        self._open: collections.deque[_Check] = collections.deque()
        self._usual: int | None = 0 if had_nan else None    # tensors with NaN as a placeholder
        self._tell, self._turns, self._awaited = tell, Turns(), 0
        self._checked: int | None = None    # a step

    def add_optimizer(self, optimizer: Any) -> None:
        if optimizer not in self._optimizers:
            self._optimizers.add(optimizer)
            held = [weakref.ref(each) for group in optimizer.param_groups
                    for each in group["params"]]
            weakref.finalize(optimizer, self._look_at_last, held).atexit = False

    def _look_at_last(self, held: list[weakref.ref[torch.Tensor]]) -> None:
        """Checks the weights when the last optimizer dies.

        One that is a local variable is gone before the exit, with its weights.
        """
        if os.getpid() == self._pid and not list(self._optimizers):
            self._by_hand = held
            with contextlib.suppress(RuntimeError):
                self.look(self._steps(), has_saved=True)
            self._by_hand = []

    def add_leaves(self, outputs: object) -> None:
        """Finds the weights of a program that has no optimizer, once."""
        if not any(each() is not None for each in self._by_hand):
            self._by_hand = list(map(weakref.ref, leaves_of(outputs)))

    def _parameters(self) -> Iterator[torch.Tensor]:
        for optimizer in self._optimizers:
            for group in optimizer.param_groups:
                yield from group["params"]
        yield from (leaf for each in self._by_hand if (leaf := each()) is not None)

    def look(self, step: int, has_saved: bool = False) -> None:
        """Begins a check if one is due, and judges those that have ended. It runs before a step.

        step: how many the run has made.
        """
        is_due = step != self._checked and (
            has_saved or self._checked is None or step % EVERY_STEPS == 0)
        if not (is_due or self._open) or (
                torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing()):
            return
        if self._lock.acquire(blocking=False):      # a finalizer or a signal may interrupt a look
            try:
                self._advance(step, has_saved, is_due)
            finally:
                self._lock.release()

    def _advance(self, step: int, has_saved: bool, is_due: bool) -> None:
        if is_due:
            self._checked = step
            self._open.append(_begin(step, has_saved, self._parameters()))
        count = len(self._turns)
        while self._open and all(event.query() for event in self._open[0].events):
            self._judge(self._open.popleft())
        awaited = next((each.step for each in self._open if each.is_of_save), 0)
        if (count, self._awaited) != (len(self._turns), awaited):
            self._awaited = awaited
            self._tell(self._turns, awaited)

    def _judge(self, check: _Check) -> None:
        if not check.tensors:
            return
        count = sum(map(int, check.counts))
        if self._usual is None:
            self._usual = 0 if 2 * count > check.tensors else count
        if (has_nan := count > self._usual) != bool(self._turns and self._turns[-1][1]):
            self._turns.append((check.step, has_nan))

    def finish(self, step: int) -> None:
        """Checks the weights of the last save. The program may be ending because its GPU hangs."""
        until_s = time.monotonic() + EXIT_WAIT_S
        self.look(step, has_saved=True)
        while self._open and time.monotonic() < until_s:
            time.sleep(0.005)
            self.look(step)
