"""One start of one rank. Its threads only wait; the first that has an outcome ends the process."""
from __future__ import annotations

import contextlib
import json
import os
import queue
import signal
import sys
import threading
import time
import traceback
from collections.abc import Sequence
from typing import Any, Callable, NoReturn

from ... import ending
from ...common.messages.mail import ANYONE, Mail, WorldLost
from ...common.messages.place import Place
from ...common.messages.post import Post
from ...common.native.link import Stopped
from ...compress.needs import ExportError, check_packages
from ...errors import EXIT_AGAIN, GANG_OVER, JOB_FAILED, MAY_PASS, ViaductError
from .. import channel, step_times
from ..entry import watch
from ..entry.command import program_command
from ..equal.inputs import Inputs
from ..folder import missing
from ..folder.copies import Copies, newest_key
from . import agreement, verdicts
from .agreement import DONE, RESTORES, RUNS, Past, Start
from .program import Program
from .requests import Requests
from .rounds import Rounds, remember

ROUND_S = 1.0
LINK_WAIT_S = 0.2       # an error of one thread may only mean that the link has ended
REMEMBER_S = 30.0
RESTART_GRACE_S = 8.0   # an agent waits at least 10 s for a rank that cleans up
STOP_GRACE_S = 30.0     # as torchrun's
SWITCH_S = 0.0005       # a call of the program may wait for a thread, while another makes a copy
PARENTS = 1             # the channel of the post
LOST_SECONDS = "viaduct.lost_seconds"   # coordinator/shell_metrics.c
TRAINS_AGAIN = "viaduct.trains_again"   # likewise


class Finished(Exception):
    """All programs have ended with code 0, and the coordinator knows the last copy."""


class Died(Exception):
    """The program has ended with this code, or with a signal if it is negative."""

    def __init__(self, code: int, hint: str = "") -> None:
        super().__init__(code)
        self.code, self.hint = code, hint


def _take(post: Mail, sender: int, key: bytes) -> int:
    while not (message := post.take(sender, key, 3600)):
        pass
    return int(message[1])


def _highest(post: Mail | None, place: Place, key: bytes, value: int) -> int:
    """Of all ranks, when all have called this."""
    if not post:
        return value
    if place.rank:
        post.send([0], key, b"%d" % value, urgent=True)
        return _take(post, 0, key)
    others = range(1, place.size)
    value = max(value, *(_take(post, rank, key) for rank in others))
    post.send(others, key, b"%d" % value, urgent=True)
    return value


def _is_for_the_agent(code: int) -> bool:
    """An agent knows when the kernel has killed for lack of memory. mpirun would end its job."""
    return code == -signal.SIGKILL and os.environ.get("VIADUCT_COLLECTIVES") != "mpi"


def _exit_after_link(why: Exception) -> NoReturn:
    """A rank that the run has ended is not to blame, so its code is 0."""
    if isinstance(why, ViaductError) and why.code != GANG_OVER:
        print(f"viaduct: worker: {why}", file=sys.stderr)
        ending.exit_now(EXIT_AGAIN if why.code == MAY_PASS else 1)
    ending.exit_now(0)


class Parent:
    def __init__(self, argv: Sequence[str], settings: dict[str, Any], rounds: Rounds) -> None:
        self._argv, self._settings = argv, settings
        self._rounds, self._link = rounds, rounds.link
        self._requests = Requests()
        self._program = Program(self._requests.folder)
        self._outcomes: queue.SimpleQueue[Exception] = queue.SimpleQueue()
        self._link_over, self._all_restored = threading.Event(), threading.Event()
        self._changed = threading.Event()   # the next round is due
        self._link_end: Exception = Finished()
        self._remembering = threading.Lock()
        self._is_restarting = False     # rank 0 has not yet reported the first step of a restart
        self._timing, self._timed_step = threading.Lock(), 0
        self._post: Post | None = None
        self._copies: Copies | None = None
        # Written by _work() alone, the stage last.
        self._stage, self._first, self._began, self._last_copy = RESTORES, Past(), 0.0, 0

    def _spawn(self, function: Callable[..., object], *arguments: object) -> None:
        def guarded() -> None:
            try:
                function(*arguments)
            except Exception as outcome:
                self._outcomes.put(outcome)
        threading.Thread(target=guarded, daemon=True).start()

    # ---- the run ----
    def _finish(self) -> NoReturn:
        """Waits for the end of this rank's part in the run, and raises it."""
        try:
            self._link.finish()
        except (Stopped, ViaductError) as why:
            self._link_end = why
        self._link_over.set()
        raise self._link_end

    def _watch(self) -> None:
        while self._link.order():
            pass
        self._finish()

    def _now(self) -> Past:
        if not self._began:
            return self._first
        return self._first._replace(step=self._requests.counts[channel.STEPS],
                                    duration_ms=int(1000 * (time.monotonic() - self._began)))

    def _remember(self) -> None:
        with self._remembering:
            if self._rounds.leads and self._began:
                remember(self._now())

    def _count_bytes(self) -> None:
        self._link.sent(self._requests.counts[channel.SENT_BYTES]
                        + (self._post.sent_bytes if self._post else 0))

    def _tell_times(self) -> None:
        """Of a site's first rank, which makes the calls between the sites."""
        counts = self._requests.counts
        if not self._rounds.leads:
            return
        with self._timing:
            after, self._timed_step = self._timed_step, counts[channel.STEPS]
            for step, times in step_times.read(counts[channel.TIMES:], after, self._timed_step):
                self._link.times(step, times)

    def _take_part(self) -> None:
        rounds = self._rounds
        newest = newest_key(os.environ["VIADUCT_SITE"])
        start = rounds.meet(newest)
        if start:
            self._first = start.before._replace(step=max(start.before.step, newest[2]))
            self._spawn(self._work, start)
        while rounds.leads and agreement.last_copy(rounds.notes) is None:
            if self._stage == agreement.stage_of(rounds.notes):
                self._changed.wait(ROUND_S)
            self._changed.clear()
            self._tell_times()
            rounds.report(self._stage, self._now(), self._last_copy)
            if agreement.stage_of(rounds.notes) >= RUNS:
                self._all_restored.set()
        if rounds.leads:
            self._link.saved(agreement.last_copy(rounds.notes) or 0, True)
        self._finish()

    def _enter(self, stage: int) -> None:
        self._stage = stage
        self._changed.set()

    # ---- the program ----
    def _notice(self, kind: str, text: str) -> None:
        """With the same step on all ranks, so that the run shows it once."""
        self._link.notice(kind, self._first.step, text)

    def _announce(self, start: Start, copy_step: int | None) -> None:
        if text := verdicts.smaller_world(start, self._settings["sites"], self._settings["ranks"]):
            self._notice("smaller_world", text)
        if repeated := verdicts.repeated(start.before, copy_step, self._link.generation > 1):
            self._notice("restarted", repeated.text)
            if repeated.seconds is not None:
                self._link.value(LOST_SECONDS, repeated.seconds, 0)
            self._is_restarting = True

    def _report_first_step(self) -> None:
        if self._is_restarting and self._requests.counts[channel.STEPS] > self._first.step:
            self._is_restarting = False
            self._link.value(TRAINS_AGAIN, 1, 0)

    def _restore(self, copies: Copies, start: Start, place: Place) -> Sequence[str]:
        """Returns the arguments for a resume."""
        try:
            check_packages()    # of the export, which would miss them only after the training
        except ExportError as why:
            raise channel.Refused(str(why)) from None
        spec, restored = self._settings["torchrun"], copies.restore(os.environ["GROUP_RANK"],
                                                                    self._requests.folder)
        copy_step = restored.step if restored else None
        if text := verdicts.refusal(start.before, copy_step, spec["folder"] is not None,
                                    spec["resume_args"] is not None):
            raise channel.Refused(text)
        step = self._requests.counts[channel.STEPS] = copy_step or 0
        self._first = Past(start.before.starts + 1, step, step)
        self._enter(RUNS)
        if self._rounds.leads:  # the coordinator goes back before it hears of new copies
            self._all_restored.wait()
        if place.rank == 0:
            self._announce(start, copy_step)
        return restored.args if restored else []

    def _refuse_missing(self, copies: Copies, code: int) -> None:
        """Hydra, for one, prints an exception itself, so that sys.excepthook never sees it."""
        cause = verdicts.cause(code, self._program.last_output())
        with contextlib.suppress(WorldLost):
            if (paths := missing.named_paths(RuntimeError(cause))) and (
                    text := copies.cause_of_missing(paths)):
                raise channel.Refused(text)

    def _work(self, start: Start) -> None:
        first = sum(site.ranks for site in start.sites if site.number < self._link.site)
        place = Place(start.number, start.sites, first + int(os.environ["RANK"]),
                      os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]),
                      self._link.servers())
        post = self._post = Post(place, PARENTS) if place.size > 1 else None
        if post:    # nobody sends this, so only a death ends the wait
            self._spawn(_take, post, ANYONE, b"life/lost")
        inputs = Inputs(place, post, self._argv, self._settings["torchrun"]["folder"], self._notice)
        copies = self._copies = Copies(place, self._link, post, self._settings,
                                       lambda: self._requests.counts[channel.STEPS])
        more = self._restore(copies, start, place)
        self._requests.handlers.update(copies.handlers, notice=self._notice, fail=self._link.fail)
        folder = self._requests.folder
        argv, env = program_command(place, [*self._argv, *more],
                                    {**os.environ, **copies.environment, channel.VARIABLE: folder},
                                    start.before.starts)
        self._spawn(watch.refuse_unhooked, folder)
        self._began = time.monotonic()
        self._remember()
        if code := self._program.run(argv, env):
            if len(place.sites) > 1:
                self._refuse_missing(copies, code)
            output = self._program.last_output()
            raise Died(code, inputs.hint(verdicts.cause(code, output), output) if code > 0 else "")
        self._report_first_step()
        self._tell_times()
        if place.size > 1 and not watch.is_grouped(folder):
            self._notice(watch.NO_GROUP, watch.no_group_text(place.size))
        counts = self._requests.counts
        counts[channel.STEPS] = _highest(post, place, b"life/ended", counts[channel.STEPS])
        self._last_copy = _highest(post, place, b"life/copied",
                                   copies.finish(counts[channel.STEPS]))
        self._count_bytes()
        self._enter(DONE)

    # ---- the end ----
    def _outcome(self) -> Exception:
        remembered = time.monotonic()
        while True:
            with contextlib.suppress(queue.Empty):
                return self._outcomes.get(timeout=ROUND_S)
            self._count_bytes()
            self._report_first_step()
            if time.monotonic() - remembered > REMEMBER_S:
                remembered = time.monotonic()
                self._remember()

    def _report(self, outcome: Exception) -> int | None:
        """Tells the run of this rank's fault, and returns the exit code. None: it has none."""
        kind, code, text, wait_s = MAY_PASS, 1, str(outcome), LINK_WAIT_S
        if isinstance(outcome, Died):
            code, output = outcome.code, self._program.last_output()
            text, wait_s = verdicts.cause(code, output), verdicts.wait_before_blame_s(code, output)
            text = verdicts.with_hint(text, outcome.hint)
        elif isinstance(outcome, WorldLost):
            self._program.end(RESTART_GRACE_S)
            wait_s = verdicts.VICTIM_WAIT_S
        else:
            kind = JOB_FAILED
        if self._link_over.wait(wait_s) or isinstance(outcome, Stopped):
            return None
        if not isinstance(outcome, (Died, WorldLost, channel.Refused, ViaductError, OSError)):
            traceback.print_exception(type(outcome), outcome, outcome.__traceback__)
            text = repr(outcome)
        if _is_for_the_agent(code):
            print(f"viaduct: worker: {text}", file=sys.stderr, flush=True)
        else:
            self._link.fail(text, kind)
        return code

    def run(self) -> NoReturn:
        self._spawn(self._watch)
        self._spawn(self._take_part)
        outcome = self._outcome()
        self._remember()
        code, link_end = self._report(outcome), self._link_end
        stops = isinstance(link_end, Stopped) and link_end.why != "failed"
        self._program.end(STOP_GRACE_S if stops else RESTART_GRACE_S)
        self._requests.close()
        if self._copies:
            self._copies.close()
        self._count_bytes()
        self._link.leave()
        if code is None:
            _exit_after_link(link_end)
        if _is_for_the_agent(code):
            signal.raise_signal(signal.SIGKILL)
        ending.exit_now(code if code > 0 else 128 - code)


def main(argv: Sequence[str]) -> NoReturn:
    # Ctrl-C reaches every process of a terminal; `viaduct run` decides what it means.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    sys.setswitchinterval(SWITCH_S)
    settings = json.loads(os.environ["VIADUCT_LOOP"])
    try:
        rounds = Rounds(settings["sites"])
    except (Stopped, ViaductError) as why:
        _exit_after_link(why)
    ending.begin(0)     # so the agent leaves it to this process to end the program
    Parent(argv, settings, rounds).run()
