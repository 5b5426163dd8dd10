"""Keeps how far the program of one start has come, and tells the run and the next start."""
from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence

from .. import channel, step_times
from ..saving import words
from ..saving.batches import Batch
from .agreement import Past
from .member import Member
from .rounds import Rounds, remember
from .verdicts import Repeated

LOOK_S = 1.0    # between two calls of look()
LOST_SECONDS = "viaduct.lost_seconds"   # coordinator/shell/shell_metrics.c
TRAINS_AGAIN = "viaduct.trains_again"   # likewise

BATCH, STEPPED = "version/batch", "version/stepped"     # lib/base/rundir/versions.h


class Progress:
    def __init__(self, rounds: Rounds, member: Member, counts: memoryview) -> None:
        self._link, self._leads = rounds.link, rounds.leads
        self._member, self._counts = member, counts
        self.first = Past()     # where this start began
        self._began_s = self._first_step_s = 0.0
        self._last_step = 0, 0.0        # and when it was seen; the wait for a dead rank is no work
        self._is_restarting = False     # rank 0 has not yet reported the first step of a restart
        self.is_warming_up: Callable[[], bool] = bool      # such steps prove no restart
        self._told_batch = "0 0"
        self._remembering = threading.Lock()
        self._timing, self._timed_step = threading.Lock(), 0

    def steps(self) -> int:
        return self._counts[channel.STEPS]

    def batch(self) -> list[int]:
        return list(self._member.words[words.BATCH:])

    def set_batch(self, values: Sequence[int]) -> None:
        for index, value in enumerate(values, words.BATCH):
            self._member.words[index] = value

    def begin(self) -> None:
        """Notes that the program starts now."""
        self._began_s = time.monotonic()
        self.remember()

    def now(self) -> Past:
        if not self._began_s:
            return self.first
        duration_s = (self._last_step[1] - self._first_step_s if self._first_step_s
                      else time.monotonic() - self._began_s)
        return Past(self.first.starts, self.steps(), self.first.first_step,
                    int(1000 * duration_s), *self.batch())

    def remember(self) -> None:
        with self._remembering:
            if self._leads and self._began_s:
                remember(self.now())

    def tell_times(self) -> None:
        """Sends the times of new steps to the run, in a site's first parent."""
        if not self._leads:
            return
        with self._timing:
            after, self._timed_step = self._timed_step, self.steps()
            ring = self._counts[channel.TIMES:]
            for step, times in step_times.read(ring, after, self._timed_step):
                self._link.times(step, times)

    def tell_restart(self, repeated: Repeated) -> None:
        if repeated.seconds is not None:
            self._link.value(LOST_SECONDS, repeated.seconds, 0)
        self._is_restarting = True

    def look(self) -> None:
        """Notes the time of new steps, and reports the first step after a restart."""
        if self._began_s and (state := self._member.state()).has_work and (
                state.steps > self._last_step[0]):
            self._last_step = state.steps, time.monotonic()
            self._first_step_s = self._first_step_s or self._last_step[1] - LOOK_S / 2
        batch = Batch(*self.batch())
        if self._leads and (told := f"{batch.ranks} {batch.rank_batches}") != self._told_batch:
            self._told_batch = told
            self._link.notice(BATCH, 0, told)   # for `viaduct apply`
        if self._is_restarting and self.steps() > self.first.step and not self.is_warming_up():
            self._is_restarting = False
            self._link.value(TRAINS_AGAIN, 1, 0)
            # It ends the trial of a version. Unlike a value, it also reaches the next coordinator.
            self._link.notice(STEPPED, self.first.step, "the program has made a step")
