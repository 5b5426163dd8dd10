"""The parent of rank 0 decides when the program saves and ends, and which save then counts."""
from __future__ import annotations

import math
import time
from typing import Callable

from ..folder import cuts
from ..folder.copies import Copies
from ..saving.words import LEAVE
from . import proofs
from .calls import Calls
from .proofs import State

END_NEVER, END_AT_SAVE, END_NOW = range(3)      # coordinator/core_own.h
IDLE_S, LOOK_S, LOOK_SHARE = 0.5, 0.02, 0.05
SAVE_WAIT_S = 5.0       # for a periodic save that is under way, before the signal
WAIT_STEPS = 3          # in which a program answers a signal, or proves a save
WARNING_S = 15.0        # for a program that looks at its flag only now and then
EXIT_S, STOP_EXIT_S = 8.0, 30.0     # from SIGTERM to SIGKILL, at a restart and at a stop


def positions(calls: Calls) -> list[cuts.Position]:
    """Returns how far the folder of each site is."""
    return [cuts.position_of(each) for each in calls("position") if each]


class Leader:
    def __init__(self, calls: Calls, copies: Copies, wish: Callable[[], int], every_s: float,
                 notice: Callable[[str, str], None], hurry: Callable[[float], float]) -> None:
        """wish returns the END_ value that the coordinator asks for.

        hurry is called when the end begins, with the seconds until a scheduler kills the job.
        It returns the seconds that the program gets.
        """
        self._calls, self._copies, self._wish, self._every_s = calls, copies, wish, every_s
        self._notice, self._hurry = notice, hurry
        self._states: list[State] = []
        self._is_ending = self._has_told = False
        self._half_time_s = math.inf     # when half of those seconds are over
        self._obstacle = ""      # why a framework cannot save on request

    def note_obstacle(self, text: str) -> None:
        self._obstacle = text

    def _look(self) -> None:
        self._states = [State(*each) for each in self._calls("state")]
        if self._wish() == END_NOW or any(each.wants_end for each in self._states):
            self._begin_end()

    def _begin_end(self) -> None:
        if not self._is_ending:
            self._is_ending = True
            self._states = [State(*each) for each in self._calls("begin_end")]
            left_s = min((each.left_s for each in self._states if each.left_s), default=math.inf)
            self._half_time_s = time.monotonic() + self._hurry(left_s) / 2

    def _until(self, is_done: Callable[[], object]) -> None:
        began_s = time.monotonic()
        while not is_done():
            self._calls.woken.wait(min(LOOK_S + LOOK_SHARE * (time.monotonic() - began_s), IDLE_S))
            self._calls.woken.clear()
            self._look()

    def _can_save(self) -> bool:
        return all(each.can_save for each in self._states)

    def _has_failed(self) -> bool:
        return any(each.code for each in self._states)

    def _have_ended(self) -> bool:
        return all(each.code is not None for each in self._states)

    def _is_finishing(self) -> bool:
        """Whether the training is over. A signal would lose its last save, and the grace runs."""
        return any(each.has_trained for each in self._states) and not (
            self._have_ended() or self._has_failed() or self._can_save())

    def _loses_nothing(self) -> bool:
        """Whether no rank has trained in this start.

        A site that returns must not end a program whose steps Viaduct cannot see.
        """
        return all(not each.has_work and (self._is_ending or each.is_idle or each.steps)
                   for each in self._states)

    def _steps(self) -> int:
        return min(each.steps for each in self._states)

    def _explain(self, what: str) -> None:
        if not self._has_told:
            self._has_told = True
            reason = self._obstacle or "the program uses neither a Trainer nor Lightning"
            self._notice("no_save_on_request", f"{what}, because {reason}")

    def run(self) -> None:
        """Returns when the program has finished or was ended, and all sites have its copy."""
        saved_s, copied, steps = time.monotonic(), self._copies.step, None
        has_offered = False
        while True:
            if is_woken := self._calls.woken.wait(0 if self._is_ending else IDLE_S):
                self._calls.woken.clear()   # only before a look: a program's end is told once
            has_copied, copied = copied != self._copies.step, self._copies.step
            is_time = 0 < self._every_s <= time.monotonic() - saved_s
            if not (is_woken or is_time or self._is_ending or self._wish()):
                continue
            self._look()
            if all(each.is_finished for each in self._states):
                self._calls("finish", max(each.steps for each in self._states))
                return
            is_asked = self._is_ending or self._wish() == END_AT_SAVE
            if is_asked and self._loses_nothing():
                return self._end(None)
            if (is_asked or is_time) and self._can_save():
                if self._save():
                    return
                saved_s, has_offered = time.monotonic(), True
            elif is_asked and self._is_finishing():
                self._until(lambda: not self._is_finishing())
                self._calls.woken.set()
            elif self._is_ending or (is_asked and not has_offered and (
                    has_copied or self._copies.was_by_handler)):
                return self._signal()
            elif is_time and not has_offered:
                steps = self._steps() if steps is None else steps
                if self._steps() > steps + WAIT_STEPS:
                    self._explain("checkpoint.every has no effect")
                    saved_s = time.monotonic()

    def _end(self, clock: list[int] | None, by_handler: bool = False) -> None:
        """Ends all programs, and makes the last copy.

        clock names the changes of each site that make a whole save, although no step follows.
        """
        self._begin_end()
        self._calls("end", STOP_EXIT_S if self._wish() == END_NOW else EXIT_S)
        self._calls("copy_last", clock, by_handler)

    # ---- a Trainer or Lightning ----
    def _save(self) -> bool:
        """Lets all ranks save at one step. Returns whether the program has then ended."""
        target = max(self._calls("propose"))
        self._calls("aim", target)
        self._until(lambda: not self._can_save()
                    or all(each.saved == target for each in self._states))
        if not self._can_save() or not (self._is_ending or self._wish()):
            self._calls("aim", 0)
            self._calls.woken.set()     # a rank may have ended meanwhile
            return False
        self._begin_end()
        until_s = time.monotonic() + SAVE_WAIT_S
        while (opened := cuts.opened(found := positions(self._calls))) and (
                time.monotonic() < until_s):
            time.sleep(LOOK_S)
        if opened:
            self._discard(f"{opened[0]} is still open for writing")
        self._calls("aim", LEAVE)
        self._end(None if opened else [each.batch for each in found])
        return True

    def _discard(self, reason: str) -> None:
        self._notice("save_not_counted", (
            f"the program's last save does not count, because {reason}. The next start continues "
            "from the save before it, and sets the newer files aside"))

    # ---- any other program ----
    def _warn(self) -> bool:
        """Passes a scheduler's SIGUSR1 or SIGUSR2 on, and lets the ranks that handle it answer."""
        warning, steps = max(each.warning for each in self._states), self._steps()
        handles, until_s = self._calls("warn", warning), time.monotonic() + WARNING_S

        def has_had_time() -> bool:
            return time.monotonic() > self._half_time_s or (
                self._steps() >= steps + WAIT_STEPS and time.monotonic() > until_s)

        self._until(lambda: all(each.code is not None or not is_warned
                                for each, is_warned in zip(self._states, handles))
                    or (has_had_time() and not cuts.unproven(positions(self._calls))))
        return any(handles)

    def _signal(self) -> None:
        self._begin_end()
        if self._obstacle:
            self._explain("the program gets SIGTERM instead of a request for a save")
        calls, steps, until_s = self._calls, self._steps(), time.monotonic() + SAVE_WAIT_S
        self._until(lambda: any(each.code is not None or each.handler for each in self._states)
                    or self._steps() >= steps + WAIT_STEPS or time.monotonic() > until_s
                    or not cuts.unproven(positions(calls)))
        is_warned = self._warn()
        torn = calls("terminate", is_warned, cuts.opened(positions(calls)))
        self._until(self._have_ended)
        found = positions(calls)
        files = cuts.unproven(found)
        doubt = proofs.doubt(self._states, calls("written"), files)
        if cut_off := set(cuts.opened(found)).union(*torn).intersection(files):
            doubt = f"another process was writing {min(cut_off)}"
        if files and doubt:
            self._discard(doubt)
        counts = bool(files) and not doubt
        self._end([each.batch for each in found] if counts else None, counts)
