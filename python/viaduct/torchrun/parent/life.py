"""Runs the parent process of one rank, for one start.

Its threads only wait; the first that has an outcome ends the process.
"""
from __future__ import annotations

import contextlib
import functools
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
from ...common.messages.mail import ANYONE, WorldLost
from ...common.messages.place import Place
from ...common.messages.post import Post
from ...common.native.link import Stopped
from ...compress.needs import ExportError, check_packages
from ...errors import EXIT_AGAIN, GANG_OVER, JOB_FAILED, MAY_PASS, ViaductError
from .. import channel
from ..entry import loading, watch
from ..entry.command import IMPORTS, RECORDS, program_command
from ..equal.inputs import Inputs
from ..folder.copies import Copies, newest_key
from ..folder.program import missing
from ..folder.start.starting import Restored
from ..saving import time_limit, words
from ..sight import hangs
from ..sight.values import Values
from ..version import pinned, reading, written
from . import agreement, deaths, deleted_files, finished, gather, verdicts
from .agreement import DONE, ENDED, RESTORES, RUNS, Past, Start
from .alarms import Alarms
from .calls import Calls
from .leader import END_NEVER, END_NOW, Facts, Leader
from .member import Member
from .open_marks import OpenMarks
from .program import Program
from .progress import LOOK_S, STEPPED, Progress
from .requests import Requests
from .rounds import Rounds, errors_of, remember_error
from .shell import Shell
from .spare import Spare

ROUND_S = 1.0
LINK_WAIT_S = 0.2       # an error of one thread may only mean that the link has ended
REMEMBER_S = 30.0
RESTART_GRACE_S = 8.0   # an agent waits at least 10 s for a rank that cleans up
ANSWER_S = 8.0          # for the leader to say that the program was meant to end
REPEAT_S = 10.0         # a coordinator may die between a notice and the stop that follows it
SWITCH_S = 0.0005       # a call of the program may wait for a thread, while another makes a copy
PARENTS = 1             # the channel of the post
HAS_ENDED = "program/ended"             # coordinator/shell/shell_links.c


class Finished(Exception):
    """Reports that all programs have ended with code 0, and the coordinator knows the last copy."""


class Died(Exception):
    """Reports that the program has ended with this code, or with a signal if it is negative."""

    def __init__(self, code: int, text: str, kind: int = MAY_PASS) -> None:
        super().__init__(text)
        self.code, self.kind = code, kind


class Late(Exception):
    """Reports that a save on request takes too long."""


def _is_for_the_agent(code: int) -> bool:
    """Returns whether the agent should report this death, because SIGKILL has caused it.

    An agent knows when the kernel has killed for lack of memory. mpirun would end its job.
    """
    return code == -signal.SIGKILL and os.environ.get("VIADUCT_COLLECTIVES") != "mpi"


def _exit_after_link(why: Exception) -> NoReturn:
    """Ends the process after its link has ended.

    A rank that the run has ended is not to blame, so its code is 0.
    """
    if isinstance(why, ViaductError) and why.code != GANG_OVER:
        print(f"viaduct: worker: {why}", file=sys.stderr)
        ending.exit_now(EXIT_AGAIN if why.code == MAY_PASS else 1)
    ending.exit_now(0)


class Parent:
    def __init__(self, argv: Sequence[str], settings: dict[str, Any], rounds: Rounds) -> None:
        self._argv, self._settings = argv, settings
        self._rounds, self._link = rounds, rounds.link
        with channel.naming_tmpdir():
            self._requests = Requests()
        self._program = Program(self._requests.folder,
                                lambda: self._requests.counts[channel.STEPPING_PID])
        self._member = Member(self._program, self._requests.counts, self._requests.folder,
                              settings["torchrun"]["folder"],
                              settings["torchrun"].get("exit_code") == "command")
        self._calls: Calls | None = None
        self._wish, self._alarms = END_NEVER, Alarms(self._link)
        self._leaving = 0       # a bit for each site that is being drained
        self._obstacle = ""     # why a framework cannot save on request
        self._has_rank_0 = False
        self._progress = Progress(rounds, self._member, self._requests.counts)
        self._fingerprint = finished.fingerprint(argv)
        self._had_finished = False      # in an earlier start
        self._earlier_step = 0          # how far the start before had come
        self._obstacles: dict[int, str] = {}    # by the program's count of steps
        self._outcomes: queue.Queue[Exception] = queue.Queue()
        self._link_over, self._all_restored = threading.Event(), threading.Event()
        self._changed = threading.Event()   # the next round is due
        self._link_end: Exception = Finished()
        self._post: Post | None = None
        self._copies: Copies | None = None
        # Written by _work() alone, the stage last.
        self._stage, self._last_copy = RESTORES, 0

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
        while order := self._link.order():
            self._leaving, self._wish = order
            if self._calls:
                self._calls.woken.set()
            elif self._wish == END_NOW and self._rounds.leads and self._copies:
                self._tell_end()    # a restore may take long, and there is nothing to save
        self._finish()

    def _tell_end(self) -> None:
        self._notice(HAS_ENDED, "the program has ended on request")

    def _count_bytes(self) -> None:
        self._link.sent(self._requests.counts[channel.SENT_BYTES]
                        + (self._post.sent_bytes if self._post else 0))

    def _take_part(self) -> None:
        rounds = self._rounds
        newest = newest_key(os.environ["VIADUCT_SITE"])
        start = rounds.meet(newest)
        if start:
            self._progress.first = start.before._replace(step=max(start.before.step, newest[2]))
            self._spawn(self._work, start)
        while rounds.leads and agreement.last_copy(rounds.notes) is None:
            if self._stage == agreement.stage_of(rounds.notes):
                self._changed.wait(ROUND_S)
            self._changed.clear()
            self._progress.tell_times()
            stage = agreement.stage_of(rounds.notes)
            rounds.report(self._stage, self._progress.now(), self._last_copy)
            if stage < agreement.stage_of(rounds.notes) == ENDED:
                self._tell_end()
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
        """Sends a notice with the same step on all ranks, so that the run shows it once."""
        self._link.notice(kind, self._progress.first.step, text)

    def _notice_of_program(self, kind: str, text: str) -> None:
        """Sends a notice. If that stops the run it never returns, so the program cannot go on."""
        self._notice(kind, text)
        if kind in self._settings["torchrun"]["stops"]:
            while not self._link_over.wait(REPEAT_S):
                self._notice(kind, text)
            threading.Event().wait()    # run() ends the program, and then this process

    def _is_batch_known(self) -> bool:
        return any(self._progress.batch())

    def _smaller_world(self, start: Start) -> str:
        return verdicts.smaller_world(start, self._settings["sites"], self._settings["ranks"],
                                      self._is_batch_known())

    def _announce(self, start: Start, restored: Restored | None, label: dict[str, Any]) -> None:
        copy_step, path = (restored.step, restored.path) if restored else (None, "")
        self._alarms.begin(label, path)
        self._has_rank_0 = True
        if self._had_finished:
            self._notice("restarted", finished.TEXT)
            return
        if text := self._smaller_world(start):
            self._notice("smaller_world", text)
        elif copy_step and label["members"] and not self._is_batch_known() and (
                text := verdicts.other_world(sum(ranks for _, ranks in label["members"]),
                                             sum(site.ranks for site in start.sites))):
            self._notice("other_world", text)
        if repeated := verdicts.repeated(start.before, copy_step, self._link.generation > 1, path):
            self._notice("restarted", repeated.text)
            self._progress.tell_restart(repeated)

    def _shared_fingerprint(self, place: Place) -> int:
        """Returns the fingerprint of rank 0's command, when all ranks have called this."""
        return max(gather.union(self._post, place, b"life/command",
                                [self._fingerprint] * (place.rank == 0)))

    def _restore(self, copies: Copies, start: Start, place: Place) -> Sequence[str]:
        """Restores the folder and the step count, and returns the arguments for a resume."""
        try:
            check_packages()    # of the export, which would miss them only after the training
        except ExportError as why:
            raise channel.Refused(str(why)) from None
        self._progress.set_batch(start.before[4:])
        spec, folder = self._settings["torchrun"], self._requests.folder
        is_preloaded = bool(spec["folder"]) and len(place.sites) > 1 and loading.loads_library(
            self._argv[0], {**os.environ, channel.VARIABLE: folder})
        restored = copies.restore(os.environ["GROUP_RANK"], folder, is_preloaded)
        copy_step = restored.step if restored else None
        if copies.label.get("command") and (
                self._shared_fingerprint(place) == copies.label["command"]):
            self._had_finished, copy_step = True, copies.label["step"]
        elif text := verdicts.refusal(start.before, copy_step, spec["folder"] is not None,
                                      spec["resume_args"] is not None):
            raise channel.Refused(text)
        step = self._requests.counts[channel.STEPS] = copy_step or 0
        if not start.before.batch_ranks:    # as on new machines
            self._progress.set_batch(copies.label.get("batch", ()))
        self._member.first_step, self._earlier_step = step, start.before.step
        self._member.words[words.LACKS_SITE] = bool(self._smaller_world(start))
        self._progress.first = Past(start.before.starts + 1, step, step, 0, *self._progress.batch())
        self._enter(RUNS)
        if self._rounds.leads:  # the coordinator goes back before it hears of new copies
            self._all_restored.wait()
        if place.rank == 0:
            self._announce(start, restored, copies.label)
        return restored.args if restored else []

    def _note_obstacle(self, text: str) -> None:
        """Takes an error that each start would meet. The program may catch it and train on."""
        self._obstacles[self._requests.counts[channel.STEPS]] = text

    def _refuse_restart(self, watcher: watch.Watch, cause: str, earlier_step: int) -> None:
        """Raises Refused if the next start would die of the same cause."""
        steps = self._progress.steps()
        if steps in self._obstacles:
            raise channel.Refused(self._obstacles[steps])
        if not (steps or earlier_step) and (text := watcher.explain(cause)):
            raise channel.Refused(f"site {os.environ['VIADUCT_SITE']}: {text}")

    def _refuse_missing(self, copies: Copies, code: int) -> None:
        """Raises Refused if the program died of a missing file whose absence Viaduct can explain.

        It reads the output, because Hydra, for one, prints an exception itself, so that
        sys.excepthook never sees it.
        """
        cause = verdicts.cause(code, self._program.last_output())
        with contextlib.suppress(WorldLost):
            if (paths := missing.named_paths(RuntimeError(cause))) and (
                    text := copies.cause_of_missing(paths)):
                raise channel.Refused(text)

    def _show_program(self, place: Place) -> Values:
        steps = self._progress.steps
        values = Values(self._link, self._requests.folder, place.rank, steps)
        self._spawn(values.serve)
        if self._post:
            waits = hangs.Hangs(self._link, self._requests.folder, place, self._post, steps)
            self._requests.handlers[hangs.REQUEST] = waits.take_report
            self._spawn(waits.serve)
        return values

    def _watch_program(self, env: dict[str, str]) -> watch.Watch:
        watcher = watch.Watch(env, self._settings["torchrun"]["folder"],
                              lambda: bool(self._requests.counts[channel.STEPPING_PID]))
        self._requests.about_caller.update({**watcher.requests,
                                            time_limit.REQUEST: time_limit.end_s})
        if not self._had_finished:
            self._spawn(watcher.refuse_unhooked)
        return watcher

    def _work(self, start: Start) -> None:
        first = sum(site.ranks for site in start.sites if site.number < self._link.site)
        place = Place(start.number, start.sites, first + int(os.environ["RANK"]),
                      os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]),
                      self._link.servers())
        post = self._post = Post(place, PARENTS) if place.size > 1 else None
        if post:    # nobody sends this, so only a death ends the wait
            self._spawn(gather.take, post, ANYONE, b"life/lost")
        saves = self._settings["torchrun"]["folder"]
        with channel.naming_tmpdir():
            pins = pinned.pin(os.environ["VIADUCT_RUN"], self._argv, saves, self._requests.folder)
            inputs = Inputs(place, post, self._argv, saves, self._notice_of_program, pins)
            traced = inputs.begin(self._settings["torchrun"].get("worker_local", ()),
                                  self._requests.folder, self._outcomes.put)
        copies = self._copies = Copies(place, self._link, post, self._settings,
                                       self._progress.steps, self._progress.batch)
        if place.rank == 0:
            copies.on_uncopied = self._alarms.note_uncopied
            copies.on_backlog = self._alarms.note_backlog
            copies.on_unread = self._notice_of_program
            self._progress.is_warming_up = lambda: copies.is_warming_up
        more = self._restore(copies, start, place)
        calls, shell = self._follow_leader(place, copies, inputs)
        errors = gather.union(post, place, b"life/errors",
                              errors_of(start.before.starts) if self._rounds.leads else ())
        self._requests.handlers.update(copies.handlers, notice=self._notice_of_program,
                                       fail=self._link.fail, recurs=self._note_obstacle)
        self._requests.handlers.update(inputs.handlers)
        folder = self._requests.folder
        with channel.naming_tmpdir():
            argv, own = pinned.command([*self._argv, *more], pins, folder)
        if pins.own.folder:
            self._spawn(OpenMarks(pins.own, own[reading.VARIABLE] + written.OPENED).run)
        own.update({channel.VARIABLE: folder, **copies.environment, **traced})
        if pins.edited and self._rounds.leads:
            self._notice(reading.NOTICE, reading.notice(pins.edited))
        if "nan_step" in copies.label:
            own[channel.HAD_NAN] = "1"
        argv, env = program_command(place, argv, {**os.environ, **own}, start.before.starts)
        spare = Spare.of(argv, env, has_edits=bool(pins.edited))
        if spare:
            env[RECORDS] = str(os.getpid())
            self._requests.handlers[IMPORTS] = spare.learn
        values = self._show_program(place)
        watcher = self._watch_program(env)
        self._progress.begin()
        code = 0 if self._had_finished else self._program.run(argv, env, spare)
        if spare and spare.unfit:       # no fault of the program
            raise Died(EXIT_AGAIN, spare.unfit)
        values.flush()      # before the leader may end the run
        code = self._member.note_end(code)
        self._progress.look()
        self._progress.tell_times()
        with contextlib.suppress(WorldLost):
            calls.wake_leader()
        output = self._program.last_output()
        wait_s = ANSWER_S if self._wish == END_NOW or self._member.state().wants_end else (
            verdicts.wait_before_blame_s(code, output))
        if code and not self._member.is_ending.wait(wait_s):
            cause = verdicts.cause(code, output)
            if not verdicts.was_killed(code, output):
                self._refuse_restart(watcher, cause, start.before.step)
            if len(place.sites) > 1:
                self._refuse_missing(copies, code)
            text = verdicts.with_hint(cause, inputs.hint(cause, output) if code > 0 else "")
            if code > 0 and copies.is_full():
                text = f"{verdicts.FULL}: {text}"
            if self._member.is_guessed:
                text = verdicts.hidden_by_script(text)
            if verdicts.was_killed(code, output) or (
                    self._settings["torchrun"].get("restart") == "always"):
                raise Died(code, text)
            step = self._progress.steps()
            death = deaths.Death(os.environ["VIADUCT_SITE"], step, cause, text,
                                 self._member.state().is_culprit,
                                 0 < step == self._member.first_step)
            final = shell.run(deaths.verdict(death, errors))
            raise Died(code, final, JOB_FAILED) if final else Died(code, text)

    def _question_end(self, place: Place, copies: Copies, step: int) -> None:
        """Tells the run if the programs have ended with code 0, but show no sign of a training."""
        folder, first = self._requests.folder, self._member.first_step
        copies.end_warm_up()
        # Without a save, only an earlier start shows whether the program's steps can be seen.
        has_trained = step > first or (not copies.has_ignored_save() if first else
                                       watch.is_grouped(folder) and not self._earlier_step)
        if not has_trained and self._progress.first.starts > 1 and finished.may_be_new_version():
            self._link.notice(finished.UNTRAINED, max(first, self._earlier_step),
                              verdicts.UNTRAINED)
            if self._link_over.wait(REPEAT_S):  # the last copy would count as the program's end
                threading.Event().wait()
        elif step == first > 0:     # it has found its save complete, which ends a trial too
            self._notice(STEPPED, "the program has run to its end")
        # After a restart, a script may find that the training is finished, and skip it.
        if place.size > 1 and not (watch.is_grouped(folder) or step == first > 0):
            self._notice(watch.NO_GROUP, watch.lone_ranks_text(folder, place.size))

    def _follow_leader(self, place: Place, copies: Copies, inputs: Inputs) -> tuple[Calls, Shell]:
        def finish(step: int) -> None:
            inputs.finish()
            if place.rank == 0 and not self._had_finished:
                self._question_end(place, copies, step)
            copies.command = self._shared_fingerprint(place)
            self._requests.counts[channel.STEPS] = step
            self._last_copy = max(gather.union(self._post, place, b"life/copied",
                                               [copies.finish(step)]))
            self._count_bytes()
            self._enter(DONE)

        def copy_last(clock: list[int] | None, by_handler: bool, stop: str) -> None:
            copies.copy_last(clock, by_handler)
            # A scheduler signals the ranks and the run at once, and the run may hear of it later.
            time.sleep(verdicts.SIGNAL_WAIT_S * (self._wish == END_NEVER))
            copies.hand_over(bool(self._leaving >> self._link.site & 1))
            if stop and place.rank == 0 and self._wish != END_NOW:
                self._notice_of_program(verdicts.ENDED_AFTER_SIGNAL, stop)
            self._count_bytes()
            self._enter(ENDED)

        def give_up(limit_s: float, text: str) -> NoReturn:
            time.sleep(limit_s)
            raise Late(text)

        def lead() -> None:
            stops = self._settings["torchrun"]["stops"]

            def facts() -> Facts:
                return Facts(time.monotonic(), self._wish, copies.step, copies.was_by_handler,
                             self._obstacle, bool(self._member.words[words.HOLDS]),
                             verdicts.ENDED_AFTER_SIGNAL not in stops)

            leader = Leader(facts(), self._settings["checkpoint"].get("every_s", 0),
                            self._settings["torchrun"]["grace_s"])
            shell.run(leader.run(), lambda: setattr(leader, "facts", facts()))

        calls = Calls(place, self._post, self._outcomes.put)
        calls.serve({**self._member.functions, "position": copies.position, "finish": finish,
                     "copy_last": copy_last, "weights": self._alarms.note_weights})
        shell = Shell(calls, self._notice, functools.partial(self._spawn, give_up),
                      lambda digest: remember_error(self._progress.first.starts, digest))
        self._requests.handlers.update(
            obstacle=lambda text: setattr(self, "_obstacle", text), idle=self._member.note_idle,
            weights=lambda step, has_nan: calls.tell_leader("weights", step, has_nan))
        self._calls = calls
        if place.rank == 0:
            self._spawn(lead)
        return calls, shell

    # ---- the end ----
    def _outcome(self) -> Exception:
        remembered = time.monotonic()
        while True:
            with contextlib.suppress(queue.Empty):
                return self._outcomes.get(timeout=LOOK_S)
            self._count_bytes()
            self._progress.look()
            if self._calls and ((state := self._member.state()).wants_end or state.held):
                self._spawn(self._calls.wake_leader)
            if time.monotonic() - remembered > REMEMBER_S:
                remembered = time.monotonic()
                self._progress.remember()
                if self._has_rank_0:
                    self._alarms.repeat()

    def _report(self, outcome: Exception) -> int | None:
        """Tells the run of this rank's fault, and returns the exit code. None: it has none."""
        kind, code, text, wait_s = MAY_PASS, 1, str(outcome), LINK_WAIT_S
        if isinstance(outcome, Died):
            kind, code, wait_s = outcome.kind, outcome.code, 0
        elif isinstance(outcome, WorldLost):
            self._member.end(RESTART_GRACE_S)
            wait_s = verdicts.VICTIM_WAIT_S
        elif not isinstance(outcome, Late):
            kind = JOB_FAILED
        if self._link_over.wait(wait_s) or isinstance(outcome, Stopped):
            return None
        if not isinstance(outcome, (Died, Late, WorldLost, channel.Refused, ViaductError, OSError)):
            traceback.print_exception(type(outcome), outcome, outcome.__traceback__)
            text = repr(outcome)
        if _is_for_the_agent(code):
            print(f"viaduct: worker: {text}", file=sys.stderr, flush=True)
        else:
            self._link.fail(text, kind)
        return code

    def run(self) -> NoReturn:
        if os.environ.get("VIADUCT_COLLECTIVES") != "mpi":      # mpirun ends its ranks by SIGTERM
            signal.signal(signal.SIGTERM, self._member.note_signal)
            signal.siginterrupt(signal.SIGTERM, False)
        self._spawn(self._watch)
        self._spawn(self._take_part)
        outcome = self._outcome()
        self._progress.remember()
        code, link_end = self._report(outcome), self._link_end
        self._member.end(RESTART_GRACE_S)
        self._requests.close()
        if self._copies:
            self._copies.close()
        self._count_bytes()
        self._link.leave()
        deleted_files.hand_over()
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
    try:
        Parent(argv, settings, rounds).run()
    except channel.Refused as why:
        rounds.link.fail(str(why))
    except Exception:
        traceback.print_exc()
    ending.exit_now(1)      # Python's own exit would free libraries that the link's threads use
