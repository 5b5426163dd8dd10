"""Names the ranks that others have long been waiting for, and logs their stacks. No torch.

While its program makes no step, each parent sends its counts to that of rank 0, which tells
the awaited ranks. That is no fault, and ends nothing: such a rank may evaluate, or prepare data.
"""
from __future__ import annotations

import contextlib
import math
import time
from typing import Callable, NamedTuple

from ...common.messages.mail import ANYONE, URGENT_BYTES_MAX, Mail, WorldLost
from ...common.messages.place import Place
from ...common.native.link import Link, Stopped
from ...errors import ViaductError
from . import names, stacks, waits
from .waits import Count

REQUEST, KEY = "begun_calls", b"sight/waits"
TICK_S = 1.0
FRESH_S = 6.0       # probe.py reports more often, unless the program holds the GIL
PATIENCE_S = 12.0
STACK_AGAIN_S = 60.0    # doubles each time; a long evaluation may turn into a hang


class Report(NamedTuple):
    at_s: float
    step: int
    counts: list[Count]
    stack: list[str]


class Judge:
    """Decides from the counts of all ranks, and from how long each has stood still. Pure."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._counts: dict[int, list[Count]] = {}
        self._since_s: dict[int, float] = {}

    def hear(self, rank: int, counts: list[Count]) -> None:
        self._counts[rank] = counts
        self._since_s.pop(rank, None)

    def awaited(self, now_s: float) -> set[int]:
        by = waits.awaited_by(self._counts)
        self._since_s = {rank: self._since_s.get(rank, now_s) for rank in by}
        if now_s - min(self._since_s.values(), default=now_s) < PATIENCE_S:
            return set()
        return waits.causes({rank: bits for rank, bits in by.items()
                             if now_s - self._since_s[rank] >= PATIENCE_S / 2}, self._size)


class Hangs:
    def __init__(self, link: Link, folder: str, place: Place, mail: Mail,
                 steps: Callable[[], int]) -> None:
        self._link, self._folder, self._place, self._mail = link, folder, place, mail
        self._steps = steps
        self._report = Report(-math.inf, 0, [], [])
        self._sent: list[Count] = []
        self._judge = Judge(place.size)
        self._awaited: set[int] = set()     # rank 0 knows all, and each other rank only itself
        self._stack: list[str] = []
        self._stack_due_s, self._stack_pause_s = 0.0, STACK_AGAIN_S

    def take_report(self, step: int, counts: str, stack: list[str]) -> None:
        """Serves REQUEST."""
        self._report = Report(time.monotonic(), step, waits.decode(counts), stack)

    def serve(self) -> None:
        with contextlib.suppress(WorldLost, Stopped, ViaductError):     # other threads handle those
            while True:
                time.sleep(TICK_S)
                self.tick(time.monotonic())

    def tick(self, now_s: float) -> None:
        report, rank = self._report, self._place.rank
        is_fresh = now_s - report.at_s < FRESH_S and report.step == self._steps()
        counts = report.counts if is_fresh else []
        if counts != self._sent:
            self._sent = counts
            if rank:
                self._mail.send([0], KEY, waits.encode(counts).encode()[:URGENT_BYTES_MAX], True)
            else:
                self._judge.hear(0, counts)
        if rank:
            while message := self._mail.take(0, KEY, 0):
                self._awaited = {rank} if message[1] else set()
        else:
            self._decide(now_s)
        if rank in self._awaited:
            self._log_stack(report.stack if is_fresh else [], now_s)
            self._link.value(names.AWAITED, rank, 0)
        else:
            self._stack, self._stack_due_s, self._stack_pause_s = [], 0.0, STACK_AGAIN_S

    def _decide(self, now_s: float) -> None:
        while message := self._mail.take(ANYONE, KEY, 0):
            self._judge.hear(message[0], waits.decode(bytes(message[1])))
        before, self._awaited = self._awaited, self._judge.awaited(now_s)
        for rank in (before ^ self._awaited) - {0}:
            self._mail.send([rank], KEY, b"awaited" if rank in self._awaited else b"", True)

    def _log_stack(self, stack: list[str], now_s: float) -> None:
        if now_s < self._stack_due_s:
            return
        self._stack_due_s = now_s + self._stack_pause_s
        self._stack_pause_s *= 2
        before, self._stack = self._stack, stack or stacks.by_signal(self._folder)
        if self._stack != before:
            stacks.write(self._place.describe(self._place.rank), self._steps(), self._stack)
