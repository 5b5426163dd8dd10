"""Decides when the program saves and ends, and which save then counts. Pure.

The parent of rank 0 runs this core. actions.py has its interface.

- The parents choose the step of a save, and ranks read it from shared memory. With local steps, no
  call crosses the link in each step. A new collective would slow every step.
- Inside a framework's loop, SIGTERM becomes a request, and loader processes outlast it. Slurm
  signals every process. The frameworks' own handlers let ranks save at different steps.
- A rank that has saved ends without unwinding its stack. A `finally` block would save or upload the
  model as a finished one.
- SIGTERM waits up to 5 s for a periodic save that is under way. The signal would tear that save.
- An exit after a signal from outside stops the run, and no restart follows. The sender wanted the
  training to end, and `timeout` would end each start again. The last save needs the same proof as
  one on request.
- After more than ten further steps, that stop needs an exception from the handler, or a flag that
  the handler has raised and the program has not lowered. Steps and saves cannot tell a handler that
  only logs from one whose flag the program reads after each epoch. So the rank compares the
  handler's variables before and after the call.
- A version that has made no step completes the run only if it has opened its save. An empty script
  also exits with code 0. A version that has trained may skip the rest without a look at its save. A
  resume of a run that has never made a step needs no such sign.
"""
from __future__ import annotations

import math
import signal
from collections.abc import Sequence
from typing import Callable, NamedTuple

from ..folder.saves import cuts
from ..saving.words import LEAVE, LOOP_CHANCES, WARNINGS
from . import actions, proofs, verdicts
from .actions import Call, Deadline, Notice, Steps, Wait, positions
from .proofs import State

END_NEVER, END_AT_SAVE, END_NOW = range(3)      # coordinator/core/core_own.h
IDLE_S, LOOK_S, LOOK_SHARE = 0.5, 0.02, 0.05
SAVE_WAIT_S = 5.0       # for a periodic save that is under way, before the signal
WAIT_STEPS = 3      # in which a program answers a signal, or proves a save
WARNING_S = 15.0        # for a program that looks at its flag only now and then
SAME_STEP_S = 15.0      # for which a signal is held while all ranks stay in one step
EXIT_S, STOP_EXIT_S = 8.0, 30.0     # from SIGTERM to SIGKILL, at a restart and at a stop
SAVE_SHARE = 0.75       # of the time until Slurm's kill; the job must be requeued in the rest
# Of worker.grace: the period of _limit_lead(), the lead, and the time over which a rate is taken.
COMPARE_SHARE, LEAD_SHARE, RATE_SHARE = 0.01, 0.1, 0.2


class Facts(NamedTuple):
    """What the shell knows when it gives the core the result of an action."""

    now_s: float
    wish: int = END_NEVER   # of the coordinator
    copy_step: int = 0      # of the newest copy
    was_by_handler: bool = False    # the program has once saved because of a signal
    obstacle: str = ""      # why a framework cannot save on request
    sites_drift: bool = False       # a framework trains with local steps
    accepts_signal: bool = False    # the spec lets a run complete that a signal has cut short


class Leader:
    def __init__(self, facts: Facts, every_s: float, grace_s: float) -> None:
        self.facts = facts      # the shell renews them before each step of run()
        self._every_s, self._grace_s = every_s, grace_s
        self._states: list[State] = []
        self._is_ending = self._has_told = False
        self._has_news = False      # that a wait inside a decision has taken
        self._half_time_s = math.inf     # when half of the time for the end is over
        self._end_s = math.inf      # when all of it is
        self._compared_s = facts.now_s
        self._slowest: list[tuple[float, int]] = []     # recent times, and the fewest chances then

    def _look(self) -> Steps[None]:
        self._states = yield from actions.states()
        if self.facts.wish == END_NOW or any(each.wants_end for each in self._states):
            yield from self._begin_end()

    def _begin_end(self) -> Steps[None]:
        if self._is_ending:
            return
        self._is_ending = True
        self._states = yield from actions.states("begin_end")
        left_s = min((each.left_s for each in self._states if each.left_s), default=math.inf)
        limit_s, key = min((SAVE_SHARE * left_s, "slurm.drain"), (self._grace_s, "worker.grace"))
        self._half_time_s, self._end_s = self.facts.now_s + limit_s / 2, self.facts.now_s + limit_s
        yield Deadline(limit_s, f"the program has not saved and ended within {key}")

    def _pause(self, began_s: float) -> Steps[None]:
        yield Wait(min(LOOK_S + LOOK_SHARE * (self.facts.now_s - began_s), IDLE_S))
        yield from self._look()

    def _until(self, is_done: Callable[[], object]) -> Steps[None]:
        began_s = self.facts.now_s
        while not is_done():
            yield from self._pause(began_s)

    def _until_proven(self, may_end: Callable[[], bool],
                      must_end: Callable[[], bool]) -> Steps[None]:
        """Waits until it must end, or until it may end and no save is under way."""
        began_s = self.facts.now_s
        while not must_end() and (not may_end() or cuts.unproven((yield from positions()))):
            yield from self._pause(began_s)

    def _can_save(self) -> bool:
        return all(each.can_save for each in self._states)

    def _has_failed(self) -> bool:
        return any(each.code for each in self._states)

    def _have_ended(self) -> bool:
        return all(each.code is not None for each in self._states)

    def _is_finishing(self) -> bool:
        """Returns whether the training is over.

        A signal would lose its last save, and the grace runs.
        """
        return any(each.has_trained for each in self._states) and not (
            self._have_ended() or self._has_failed() or self._can_save())

    def _loses_nothing(self) -> bool:
        """Returns whether no rank has trained in this start.

        A site that returns must not end a program whose steps Viaduct cannot see.
        """
        return all(not each.has_work and (self._is_ending or each.is_idle or each.steps)
                   for each in self._states)

    def _steps(self) -> int:
        return min(each.steps for each in self._states)

    def _explain(self, what: str) -> Steps[None]:
        if not self._has_told:
            self._has_told = True
            reason = self.facts.obstacle or "the program uses neither a Trainer nor Lightning"
            yield Notice("no_save_on_request", f"{what}, because {reason}")

    def run(self) -> Steps[None]:
        """Leads until the program has finished or was ended, and all sites have its copy."""
        saved_s, copied, steps = self.facts.now_s, self.facts.copy_step, None
        has_offered = False
        while True:
            has_news, self._has_news = self._has_news, False
            has_news |= yield Wait(0 if self._is_ending or has_news else IDLE_S)
            copied_before, copied = copied, self.facts.copy_step
            is_time = 0 < self._every_s <= self.facts.now_s - saved_s
            compares = self.facts.sites_drift and not self._is_ending and (
                self.facts.now_s > self._compared_s + COMPARE_SHARE * self._grace_s)
            if not (has_news or is_time or compares or self._is_ending or self.facts.wish):
                continue
            yield from self._look()
            if all(each.is_finished for each in self._states):
                return (yield from self._finish())
            if not self._is_ending and (held := [n for each in self._states for n in each.held]):
                yield from self._deliver(held[0], is_own=False)
                self._has_news = True
                continue
            if compares and (yield from self._limit_lead()):
                self._has_news, copied = True, copied_before
                continue
            is_asked = self._is_ending or self.facts.wish == END_AT_SAVE
            if is_asked and self._loses_nothing():
                return (yield from self._end(None))
            if (is_asked or is_time) and self._can_save():
                if (yield from self._save()):
                    return
                saved_s, has_offered, self._has_news = self.facts.now_s, True, True
            elif is_asked and self._is_finishing():
                yield from self._until(lambda: not self._is_finishing())
                self._has_news = True
            elif self._is_ending or (is_asked and not has_offered and (
                    copied != copied_before or self.facts.was_by_handler)):
                return (yield from self._signal())
            elif is_time and not has_offered:
                steps = self._steps() if steps is None else steps
                if self._steps() > steps + WAIT_STEPS:
                    yield from self._explain("checkpoint.every has no effect")
                    saved_s = self.facts.now_s

    def _finish(self) -> Steps[None]:
        """Completes the run after all programs have ended with code 0, unless a signal did that."""
        states, text = self._states, verdicts.cut_short(self._states)
        if text and not self.facts.accepts_signal:
            clock = yield from self._whole_save(
                [each._replace(handler=each.stray_handler) for each in states])
            return (yield from self._end(clock, stop=text))
        if text:
            yield Notice(verdicts.ENDED_AFTER_SIGNAL, text)
        yield Call("finish", (max(each.steps for each in states),))

    def _end(self, clock: list[int] | None, by_handler: bool = False,
             stop: str = "") -> Steps[None]:
        """Ends all programs, and makes the last copy.

        clock names the changes of each site that make a whole save, although no step follows.
        stop: why the run must stop after that copy.
        """
        yield from self._begin_end()
        yield Call("end", (STOP_EXIT_S if self.facts.wish == END_NOW else EXIT_S,))
        yield Call("copy_last", (clock, by_handler, stop))

    # ---- a Trainer or Lightning ----
    def _aim(self, only_halts: bool) -> Steps[int]:
        """Chooses the first chance that no rank has passed."""
        target: int = max((yield Call("propose")))
        yield Call("aim", (target, only_halts))
        return target

    def _allowed_lead(self) -> float:
        """Returns the allowed lead in chances, by a mean rate that a short stall barely lowers."""
        now_s, fewest = self.facts.now_s, min(each.chances for each in self._states)
        if self._slowest and self._slowest[-1][1] // LOOP_CHANCES != fewest // LOOP_CHANCES:
            self._slowest.clear()
        self._slowest.append((now_s, fewest))
        while len(self._slowest) > 2 and self._slowest[1][0] < now_s - RATE_SHARE * self._grace_s:
            del self._slowest[0]
        then_s, before = self._slowest[0]
        if then_s == now_s:
            return math.inf
        return max((fewest - before) / (now_s - then_s) * LEAD_SHARE * self._grace_s, 1)

    def _limit_lead(self) -> Steps[bool]:
        """Halts the sites that are so far ahead that the slowest could not catch up for a save.

        Returns whether there was a halt.
        """
        def is_too_far() -> bool:
            chances = [each.chances for each in self._states]
            return (max(chances) - min(chances) > lead and self.facts.now_s < until_s
                    and not self._is_ending
                    and all(each.holds and not each.held for each in self._states))

        lead = self._allowed_lead()
        until_s = self.facts.now_s + self._grace_s / 2
        if halts := is_too_far():
            yield from self._aim(only_halts=True)
            yield from self._until(lambda: not is_too_far())
            yield Call("aim", (0,))
        self._compared_s = self.facts.now_s
        return halts

    def _save(self) -> Steps[bool]:
        """Lets all ranks save at one step. Returns whether the program has then ended."""
        target = yield from self._aim(only_halts=False)
        yield from self._until(lambda: not self._can_save()
                               or all(each.saved == target for each in self._states))
        if not self._can_save() or not (self._is_ending or self.facts.wish):
            yield Call("aim", (0,))
            return False
        yield from self._begin_end()
        until_s = self.facts.now_s + SAVE_WAIT_S
        while (opened := cuts.opened(found := (yield from positions()))) and (
                self.facts.now_s < until_s):
            yield Wait(LOOK_S)
        if opened:
            yield _discarded(proofs.still_open(opened))
        yield Call("aim", (LEAVE,))
        yield from self._end(None if opened else [each.batch for each in found])
        return True

    def _deliver(self, number: int, is_own: bool = True) -> Steps[None]:
        """Lets the ranks that hold signals handle this one after the same step, if that comes.

        is_own: the parents have sent it. One from outside may still be on its way to some ranks,
        and waits for the parents' own if the program is to end.
        """
        if not any(each.holds for each in self._states):
            return
        target = yield from self._aim(only_halts=True)
        began_s = moved_s = self.facts.now_s
        until_s, before = began_s + min(self._grace_s, self._end_s - began_s) / 2, set[int]()
        while self.facts.now_s < until_s:
            yield from self._pause(began_s)
            if (chances := {each.chances for each in self._states}) != before or len(chances) > 1:
                moved_s, before = self.facts.now_s, chances
            have_halted = all(each.saved == target and (is_own or number in each.held)
                              for each in self._states if each.holds)
            if (have_halted or self.facts.now_s > moved_s + SAME_STEP_S
                    or (self._is_ending and not is_own)
                    or any(each.code is not None for each in self._states)):
                break
        if is_own or not self._is_ending:
            yield Call("release", (int(number),))
        yield Call("aim", (0,))
        if is_own:      # the handlers' time begins only now
            self._half_time_s = (self.facts.now_s + self._end_s) / 2

    # ---- any other program ----
    def _warn(self) -> Steps[bool]:
        """Passes a scheduler's SIGUSR1 or SIGUSR2 on, and lets the ranks that handle it answer.

        One that has reached only the ranks, and that they still hold, counts too.
        """
        numbers = [max(each.warning for each in self._states),
                   *(number for each in self._states for number in each.held)]
        warning = next((number for number in numbers if number in WARNINGS), 0)
        handles = yield Call("warn", (warning,))
        if any(handles):
            yield from self._deliver(warning)
        steps, until_s = self._steps(), self.facts.now_s + WARNING_S
        yield from self._until_proven(
            lambda: self.facts.now_s > self._half_time_s or (
                self._steps() >= steps + WAIT_STEPS and self.facts.now_s > until_s),
            lambda: all(each.code is not None or not is_warned
                        for each, is_warned in zip(self._states, handles)))
        return any(handles)

    def _signal(self) -> Steps[None]:
        yield from self._begin_end()
        if self.facts.obstacle:
            yield from self._explain("the program gets SIGTERM instead of a request for a save")
        steps, until_s = self._steps(), self.facts.now_s + SAVE_WAIT_S
        yield from self._until_proven(lambda: True, lambda: (
            any(each.code is not None or bool(each.handler) for each in self._states)
            or self._steps() >= steps + WAIT_STEPS or self.facts.now_s > until_s))
        is_warned = yield from self._warn()
        opened = cuts.opened((yield from positions()))
        torn = yield Call("terminate", (is_warned, opened))
        yield from self._deliver(signal.SIGTERM)
        yield from self._until(self._have_ended)
        clock = yield from self._whole_save(self._states, opened, torn)
        yield from self._end(clock, clock is not None)

    def _whole_save(self, states: Sequence[State], opened: Sequence[str] = (),
                    torn: Sequence[list[str]] = ()) -> Steps[list[int] | None]:
        """Returns the clock of the last save of programs that a signal has ended, if it counts."""
        found = yield from positions()
        files = cuts.unproven(found)
        doubt = proofs.doubt(states, (yield Call("written")), files)
        if cut_off := set(cuts.opened(found)).union(*torn).intersection(files):
            doubt = f"another process was writing {min(cut_off)}"
        elif doubt and opened:
            doubt = proofs.still_open(opened)
        if files and doubt:
            yield _discarded(doubt)
        return [each.batch for each in found] if files and not doubt else None


def _discarded(reason: str) -> Notice:
    """Returns the notice for a save that does not count."""
    return Notice("save_not_counted", (
        f"the program's last save does not count, because {reason}. The next start continues from "
        "the save before it, if there is one, and sets the newer files aside. If you know that a "
        "newer save is whole, resume with `--from` and its path"))
