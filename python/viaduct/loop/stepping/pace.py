"""Measures a rank's seals and steps, and agrees with all others on the steps between two seals.

The interval follows from the notes of the newest exchange between the sites, and each seal keeps
it. So a step that is repeated decides as it did at first, whatever the clock says now.
"""
from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Collection

from ...common.settings import Settings
from ..checkpoint import pace_policy
from ..checkpoint.manager import CheckpointManager
from ..checkpoint.pace_policy import MOST_STEPS, Costs, Wish
from ..sync.exchange.exchanges import Exchanges
from ..sync.exchange.topk_exchange import CODED
from ..sync.notes import ReaderFields

FIRST_SEALS = 4     # come in each step: the first ones lack the optimizer's state, or cost more
FILE_BYTES = 4096   # of the journal, for any round
RARE = ("merge", CODED, "copy")     # kinds whose sums do not come with each step


class Pace:
    """For a spec without checkpoint.ram_every. Ranks on CPUs are silent until they hear of a GPU.
    """

    def __init__(self, settings: Settings, exchanges: Exchanges, manager: CheckpointManager,
                 has_gpu: bool) -> None:
        self._settings, self._exchanges, self._manager = settings, exchanges, manager
        self._has_gpu = has_gpu
        self._is_on = False     # the newest exchange had a rank with a GPU
        self._seals = 0
        self._seal_s: deque[float] = deque(maxlen=2)
        self._ends: deque[tuple[int, float]] = deque(maxlen=2)      # of seals: step, _clock_s()
        self._sealing_s = 0.0
        self._seal_bytes = 0
        self._room_bytes: int | None = None
        self._step, self._step_s = 0, 0.0
        self._open_bytes = self._newest_bytes = 0       # sums of this step, and the newest
        self._step_bytes = self._last_bytes = 0         # the same of the step before
        self._most_bytes = 0                            # of any step since the seal
        self._saw_nan = False

    def _clock_s(self) -> float:
        """It stands still during seals."""
        return time.monotonic() - self._sealing_s

    def note_boundary(self, step: int) -> None:
        self._step = step
        self._step_bytes, self._last_bytes = self._open_bytes, self._newest_bytes
        self._most_bytes = max(self._most_bytes, self._step_bytes)
        self._open_bytes = self._newest_bytes = 0
        # The host runs ahead of its GPU, so only a span from a seal on shows the time of a step.
        if self._ends and step > self._ends[0][0]:
            self._step_s = (self._clock_s() - self._ends[0][1]) / (step - self._ends[0][0])

    def note_seal(self, took_s: float, once_s: float, size_bytes: int) -> None:
        """once_s: the part of that time which the next seal will not need."""
        self._seals += 1
        self._sealing_s += took_s
        self._seal_s.append(took_s - once_s)
        self._ends.append((self._step, self._clock_s()))
        self._seal_bytes, self._most_bytes, self._saw_nan = size_bytes, self._step_bytes, False

    @property
    def must_not_ask(self) -> bool:
        """A single site stores no notes. A seal between rounds that it repeats would be new, and
        no commit would ever tell its losses."""
        return (self._has_gpu and not self._settings.across
                and self._exchanges.round < self._exchanges.version)

    def tell(self, interval: int, loss: list[float] | None) -> ReaderFields:
        """For a note to all sites. interval: the present one. loss: of the same note."""
        if not (self._has_gpu or self._is_on or interval > 1):
            return {}
        self._saw_nan |= bool(loss and not math.isfinite(loss[0]))
        return {"pace": self._wish(interval), "gpu": self._has_gpu or None}

    def _wish(self, interval: int) -> Wish:
        if self.must_not_ask:
            return Wish(MOST_STEPS, MOST_STEPS)
        # With local steps a wish may last for a whole round, so nothing brief changes it.
        is_brief = not self._settings.local
        if self._seals < FIRST_SEALS:
            return Wish(1, 1) if is_brief else Wish(interval, MOST_STEPS)
        if self._saw_nan and is_brief:      # the coordinator counts such steps by their seals
            return Wish(1, 1)
        if self._room_bytes is None:
            self._room_bytes = self._manager.spare_bytes()
        costs = Costs(min(self._seal_s), self._step_s, self._seal_bytes,
                      max(self._most_bytes, self._open_bytes), self._last_bytes, self._room_bytes)
        return pace_policy.wish(costs, is_brief and self._manager.is_next_slot_held)

    def hear(self, kind: str, readers: Collection[ReaderFields]) -> int:
        """The interval from now on."""
        self._is_on = any(each.get("gpu") for each in readers)
        if not self._is_on:
            return 1
        if kind not in RARE:
            self._newest_bytes = self._exchanges.received_bytes if self._settings.across else 0
            self._open_bytes += self._newest_bytes + FILE_BYTES
        return pace_policy.interval([each.get("pace") for each in readers])
