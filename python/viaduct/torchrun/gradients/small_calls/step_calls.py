"""Finds the calls that cross the link in each local step, and times them. Only rank 0 does."""
from __future__ import annotations

import threading
import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch

from ... import channel
from ...group.observers import Observer, Treatment
from .. import callers
from ..meter import IN_A_ROW, WATCHED_CALLS, WATCHED_STEPS
from . import bill, known, origins
from .ballots import Streaks
from .origins import Origin

SMALL_BYTES = 1 << 16       # more may be gradients or weights
VOTING_STEPS = 2            # a caller of the spec crosses for so many steps more
Key = tuple[str, Origin]


@dataclass
class _Cost:
    count: int = 0
    seconds: float = 0.0
    size_bytes: int = 0
    streak: int = 0
    obstacle: str = ""      # of a known caller


def _sets_up_ddp(call: str) -> bool:
    """Returns whether this is one of DDP's broadcasts in a model's first steps.

    They carry weights, buffers and the order of its buckets.
    """
    return call == "broadcast" and any(
        frame.f_code.co_filename.endswith("/nn/parallel/distributed.py")
        and frame.f_code.co_name in ("__init__", "_pre_forward") for frame in callers.frames())


def _is_flag(call: str, tensor: torch.Tensor) -> bool:
    """Guesses by the value whether it is a flag. A gathered 1 is mostly a size or a weight."""
    return tensor.dtype == torch.bool or (
        tensor.numel() == 1 and tensor.item() in ((0, 1) if call == "all_reduce" else (0,)))


class StepCalls(Observer):
    def __init__(self, inside: Sequence[str], crossing: Sequence[str]) -> None:
        self._inside, self._crossing = inside, crossing
        self._steps_left, self._calls_left = WATCHED_STEPS, WATCHED_CALLS
        self._costs: dict[Key, _Cost] = defaultdict(_Cost)      # of this step
        self._before: dict[Key, _Cost] = {}
        self._streaks, self._thread = Streaks(), threading.local()
        self._varied: set[Key] = set()      # they have had a value that is no flag

    @property
    def _is_watching(self) -> bool:
        return self._steps_left > 0 and self._calls_left > 0

    def route(self, ranks: Sequence[int], call: str, tensor: torch.Tensor | None) -> None:
        """Notes the calls whose value is no flag.

        It looks only at calls that have crossed in the step before, as it waits for the GPU.
        """
        if self._is_watching and self._before and call in bill.KEPT_CALLS:
            key = call, origins.present()
            if key in self._before and key not in self._varied and (
                    tensor is None or not _is_flag(call, tensor)):
                self._varied.add(key)

    def crosses(self, ranks: Sequence[int], call: str, size_bytes: int,
                treatment: Treatment | None) -> None:
        if not self._is_watching or treatment or _sets_up_ddp(call):
            return
        self._calls_left -= 1
        if (found := known.present()) and found[0].kind in self._crossing:
            return
        key = call, origins.present()
        cost = self._costs[key]
        cost.obstacle = (known.obstacle(found[1], self._inside)
                         or "the ranks' versions or signal handlers differ") if found else ""
        cost.count, cost.size_bytes = cost.count + 1, max(cost.size_bytes, size_bytes)
        cost.streak = self._streaks.note(key, WATCHED_STEPS - self._steps_left)
        self._thread.open = cost, time.monotonic()

    def started(self, group: Any, work: Any) -> None:
        cost, began_s = vars(self._thread).pop("open", (None, 0.0))

        def end() -> None:
            cost.seconds += time.monotonic() - began_s
        if cost:
            work.at_end(end)

    def _obstacle(self, key: Key, cost: _Cost) -> str:
        call, origin = key
        if cost.obstacle:
            return cost.obstacle
        if call not in bill.KEPT_CALLS:
            return "cannot stay inside"
        if origin.is_among(self._inside):
            return "listed, but it evaluates, or the ranks' callers differ"
        if cost.size_bytes > SMALL_BYTES:
            return "large"
        return "" if key in self._varied else f"{origin.name} may decide for all ranks"

    def after_step(self) -> None:
        if not self._is_watching:
            return
        self._steps_left -= 1
        earlier, self._before, self._costs = self._before, dict(self._costs), defaultdict(_Cost)
        regular = {key: cost for key, cost in self._before.items()
                   if cost.streak >= IN_A_ROW + VOTING_STEPS * key[1].is_among(self._inside)}
        # A call behind the optimizer's step begins one step later than the others.
        if not any(cost.streak > IN_A_ROW for cost in regular.values()):
            return
        self._steps_left = 0
        items = [bill.Item(key[0], key[1].line, key[1].name, cost.count,
                           min(cost.seconds, earlier[key].seconds), self._obstacle(key, cost),
                           bool(cost.obstacle))
                 for key, cost in regular.items()]
        for number, text in enumerate(bill.texts(items, self._inside)):
            channel.notice(f"local-steps/calls-{number + 1}" if number else "local-steps/calls",
                           text)
