"""Counts the calls that cross the link during a few steps, and lets rank 0 tell the result.

All ranks of the first site count, because rank 0 of a pipeline may never use the link.
"""
from __future__ import annotations

import atexit
import contextlib
import os
import statistics
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Any, Callable, NamedTuple

import torch

from ...common import locks, settings
from ...common.messages.mail import Mail, WorldLost
from ...common.messages.place import Place
from ...common.tensors import codecs
from .. import channel
from ..group.observers import Observer, Order, Treatment, observe
from ..step_times import LinkClock
from . import dimensions
from .dimensions import Use
from .native_calls import Key, NativeCalls, name_of

WARM_STEPS, COUNTED_STEPS = 5, 5    # the median of those leaves out a save or an evaluation
LAST_WAIT_S = 5.0
SUBJECT = b"layout"
# By call: the amounts of a Use to which its bytes belong, if not to site_bytes.
OF_ONE_RANK = {"send": ["sent_bytes"], "recv": ["received_bytes"],
               "all_to_all": ["sent_bytes", "received_bytes"]}


class Window(NamedTuple):
    """Names the steps that one line describes."""

    steps: range
    timed_steps: range      # with overlap, the change of the round before is still under way
    remark: str = ""


def windows(step: int, local: settings.LocalSteps | None) -> list[Window]:
    """Plans the counts of a start at that step. Rounds that still grow get an early one too."""
    def window(first: int, count: int, round_steps: int, remark: str = "") -> Window:
        end = first + count
        return Window(range(first, end), range(first - round_steps, end), remark)
    first = step + WARM_STEPS
    if not local or local.every == 1:
        return [window(first, COUNTED_STEPS, 0)]
    full = window(max(first, local.every * (local.growth + 1)), local.every, local.every)
    length = first // local.growth if local.growth else local.every
    early = window(first, max(COUNTED_STEPS, length), length,
                   f". The rounds are still short, and grow to {local.every} steps by step "
                   f"{local.every * local.growth}")
    if early.steps.stop >= full.timed_steps.start:
        return [full]
    return [early, full]


class _Call(threading.local):
    """Holds the call that this thread is making."""

    element_bytes = 4
    crossing: tuple[tuple[int, ...], str, int, int] | None = None   # ranks, name, bytes, time


class Survey(Observer):
    def __init__(self, place: Place, mail: Mail, local: settings.LocalSteps | None) -> None:
        self._place, self._mail, self._pid = place, mail, os.getpid()
        self._is_local = local is not None
        self._windows = windows(channel.steps(), local)
        self._steps, self._timed_steps, self._remark = self._windows.pop(0)
        self._earlier_ns: dict[Key, int] = {}
        self._call, self._lock = _Call(), locks.lock()
        self._amounts: dict[Key, Counter[tuple[str, int]]] = defaultdict(Counter)   # name, step
        self._clocks: dict[Key, LinkClock] = defaultdict(LinkClock)
        self._began_ns, self._has_codec = time.monotonic_ns(), False
        self._native: NativeCalls | None = None
        self._uses: list[Use] = []
        self._awaited: list[tuple[list[int], list[Use], str]] = []     # ranks, uses and remark

    def treat(self, ranks: Sequence[int], tensor: torch.Tensor) -> None:
        self._call.element_bytes = tensor.element_size()

    def crosses(self, ranks: Sequence[int], call: str, size_bytes: int,
                treatment: Treatment | None) -> None:
        if native := self._native:
            with self._lock:
                native.read()
        if channel.steps() in self._timed_steps:
            if treatment and treatment.codec:
                self._has_codec = True
                size_bytes = codecs.size_bytes(treatment.codec.name,
                                               size_bytes // self._call.element_bytes)
            _, _, earlier_bytes, began_ns = self._call.crossing or ((), "", 0, time.monotonic_ns())
            self._call.crossing = tuple(sorted(ranks)), call, earlier_bytes + size_bytes, began_ns

    def started(self, group: Any, work: Any) -> None:
        if not self._call.crossing:
            return
        (ranks, call, size_bytes, began_ns), self._call.crossing = self._call.crossing, None
        key, step = (name_of(group), ranks), channel.steps()
        with self._lock:
            self._amounts[key]["calls", step] += call != "send"
            for name in OF_ONE_RANK.get(call, ["site_bytes"]):
                self._amounts[key][name, step] += size_bytes
            work.at_end(self._clocks[key].wait_since(began_ns))

    def after_step(self) -> None:
        step = channel.steps()
        if (step > self._steps.stop and not self._awaited) or os.getpid() != self._pid:
            return
        with self._lock, contextlib.suppress(WorldLost):
            # The groups inside the site get an earlier step, because their count takes time.
            if step == self._steps.start - 1 and not self._is_local:
                self._native = NativeCalls(self._place)
            elif step == self._steps.start:
                self._uses, self._native = self._native.finish() if self._native else [], None
                self._began_ns = time.monotonic_ns()
                self._earlier_ns = {key: clock.spent_ns() for key, clock in self._clocks.items()}
            elif step == self._steps.stop:
                self._hand_in()
        self.collect(0)

    def _hand_in(self) -> None:
        typical: Callable[[list[int]], float] = (
            statistics.fmean if self._is_local else statistics.median)
        uses, self._uses = [] if self._has_codec else self._uses, []    # only replicas get a codec
        for key, amounts in self._amounts.items():
            per_step = {name: typical([amounts[name, step] for step in self._steps])
                        for name in {name for name, _ in amounts}}
            if any(per_step.values()):
                spent_ns = self._clocks[key].spent_ns() - self._earlier_ns.get(key, 0)
                uses.append(Use(key[0], key[1], **per_step,
                                time_share=spent_ns / (time.monotonic_ns() - self._began_ns)))
        self._mail.send([0], SUBJECT, dimensions.encode(uses))
        if not self._place.rank:
            self._awaited.append((list(self._place.ranks_of(0)), [], self._remark))
        if self._windows:
            self._steps, self._timed_steps, self._remark = self._windows.pop(0)

    def collect(self, limit_s: float) -> None:
        """Takes the counts that have reached rank 0, and tells the result once all are there."""
        if not self._awaited:
            return
        with contextlib.suppress(WorldLost, OSError, ValueError):     # stderr may be closed
            while self._awaited:
                ranks, uses, remark = self._awaited[0]
                while ranks:
                    if not (got := self._mail.take(ranks[-1], SUBJECT, limit_s)):
                        return
                    uses += dimensions.decode(bytes(got[1]), self._place.size)
                    ranks.pop()
                del self._awaited[0]
                self._tell(uses, remark)

    def _tell(self, uses: list[Use], remark: str) -> None:
        found = dimensions.add_up(uses, self._place)
        if text := dimensions.description(found, self._place):
            print(f"viaduct: {text}{remark}\n", end="", file=sys.stderr, flush=True)
        if text := dimensions.advice(found, self._place):
            channel.notice("layout", text)


def attach(place: Place, mail: Callable[[], Mail]) -> None:
    """Starts the count at the first site."""
    if len(place.sites) > 1 and place.site == 0:
        survey = Survey(place, mail(), settings.from_environment().local)
        observe(Order.SURVEY, survey)
        channel.AFTER_STEP.append(survey.after_step)
        atexit.register(survey.collect, LAST_WAIT_S)
