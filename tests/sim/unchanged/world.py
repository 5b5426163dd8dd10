"""Runs an unchanged program under faults, with the real cores of its parents.

leader.py, deaths.py, proofs.py, member.py, verdicts.py, cuts.py and savers.py are real. The
coordinator, the copier and the thread around a program are models.
"""
import collections
import random
import types
from unittest import mock

from sim.unchanged import program
from sim.unchanged.clock import Clock
from sim.unchanged.program import Disk, Plan, Rank

from viaduct.torchrun.folder.saves import cuts, savers
from viaduct.torchrun.parent import actions, deaths, leader, member, verdicts
from viaduct.torchrun.saving import words

GRACE_S, DEATHS_MAX, RUN_S = 120.0, 3, 3000.0
FAULTS = KILL, ERROR, STOP, SIGNAL_ALL, SIGNAL_ONE, LOST_SITE, RETURN = (
    "kill", "error", "stop", "signal to all", "signal to one", "lost site", "a site returns")


class Violation(AssertionError):
    pass


def need(holds, name, *facts):
    if not holds:
        raise Violation(name, *facts)


def patched(clock_of):
    """Takes the files and the clock from member.py."""
    return mock.patch.multiple(
        member, _signal_note=lambda: (0, 0, 0),
        time=types.SimpleNamespace(monotonic=lambda: clock_of().now_s, sleep=lambda _: None),
        writers=types.SimpleNamespace(open_files=lambda *_: {}),
        Path=lambda _: types.SimpleNamespace(resolve=str),
        words=types.SimpleNamespace(**{
            **vars(words), "create": lambda _: memoryview(bytearray(words.SIZE_BYTES)).cast("Q")}))


class Start:
    def __init__(self, run):
        self.run, self.clock, self.dice, self.tasks = run, run.clock, run.dice, []
        self.base, self.first_step = dict(run.copy), run.step_of(run.copy)
        self.disks = {each: Disk() for each in run.disks}
        self.ranks = [Rank(self, number, self.disks[run.disks[site]])
                      for number, site in enumerate(run.sites)]
        self.members = [member.Member(rank, rank.counts, "", None) for rank in self.ranks]
        self.sums, self.steps, self.errors = {}, collections.defaultdict(list), set()
        self.wish, self.is_woken, self.tried, self.last_cut = leader.END_NEVER, False, -1, None
        self._savers = savers.Savers()
        self.copied = dict.fromkeys(run.disks, 0)
        self.faults, self.waiting, self.ended_s = [], None, 0.0
        for rank, own in zip(self.ranks, self.members):
            rank.words, own.first_step = own.words, self.first_step
            own.functions["written"] = lambda rank=rank: rank.written
            rank.task = self.spawn(rank.run())
        self.spawn(self._lead())
        self.spawn(self._copy_now_and_then())

    def spawn(self, steps):
        self.tasks.append(self.clock.spawn(steps))
        return self.tasks[-1]

    def wake(self):
        self.is_woken = True
        if self.waiting:
            self.waiting.wake(0.01)

    # ---- the folder ----
    def _files(self, clock):
        files = dict(self.base)
        for number, disk in self.disks.items():
            files.update({path: (step, is_whole)
                          for path, step, is_whole in disk.batches[:clock[number]]})
        return files

    def _spans(self):
        found = collections.defaultdict(list)
        for rank, site in zip(self.ranks, self.run.sites):
            found[site].append(cuts.spans_of(rank.marks, rank.moment or 0))
        return [cuts.agreed(each) for each in found.values()]

    def _take(self, clock):
        self.run.publish(self._files(clock))
        self.copied = {number: clock[number] for number in self.disks}

    def _finished(self, found):
        self._savers.add((rank.notes, rank.running) for rank in self.ranks)
        for rank in self.ranks:
            rank.notes = []
        return self._savers.finished(found)

    def copy_newest_cut(self):
        spans = self._spans()
        if (found := self._finished(cuts.cuts(spans, self.run.disks))) and found[0] > self.tried:
            self.tried = found[0]
            self._take(cuts.batches_at(spans, self.run.disks, found[0]))

    def _copy_now_and_then(self):
        while True:
            yield 1 + 4 * self.dice.random()
            self.copy_newest_cut()

    def note_step(self, rank):
        """Finds the finished saves without cuts.py: nobody wrote while the ranks began a step."""
        is_quiet = not any(each.opened for each in self.disks.values()) and not any(
            each.thread and not each.thread.is_over for each in self.ranks)
        clock = {number: len(disk.batches) for number, disk in self.disks.items()}
        seen = self.steps[rank.step]
        seen.append(is_quiet and clock)
        if len(seen) == len(self.ranks) and is_quiet and all(each == clock for each in seen):
            self.run.finished = max(self.run.finished, self.run.step_of(self._files(clock)))

    def _positions(self):
        for site, spans in enumerate(self._spans()):
            disk = self.disks.get(site, Disk())
            saves = {path: number for number, (path, _, _) in enumerate(disk.batches, 1)
                     if number > self.copied.get(site, 0)}
            yield cuts.Position(self.run.disks[site], spans, len(disk.batches), saves,
                                sorted(disk.opened))

    # ---- the shell of the cores ----
    def _call(self, name, arguments):
        yield 0.1 * self.dice.random()
        if name == "position":
            return list(self._positions())
        if name in ("finish", "copy_last"):
            yield from self._last_copy(name == "finish", *arguments[:1])
        results = []
        for own in self.members:    # the parents get a call at different times
            results.append(own.functions[name](*arguments))
            if name != "state":
                yield 0.05 * self.dice.random()
        while name == "end" and any(rank.code is None for rank in self.ranks):
            yield 0.2
        return results

    def _last_copy(self, has_finished, clock):
        self.copy_newest_cut()
        if has_finished:
            need(self.clock.now_s < self.ended_s + 2, "U3: the run ends with its program")
            clock = {number: len(disk.batches) for number, disk in self.disks.items()}
        if has_finished or (clock and self._finished([cuts.LAST_MOMENT])):
            self._take(clock)
            self.run.by_handler |= not has_finished and self.run.plan.style != program.FRAMEWORK
        self.run.ended(has_finished)
        yield None

    def _drive(self, core, renew=lambda: None):
        action = next(core)
        while True:
            result = None
            if isinstance(action, actions.Call):
                result = yield from self._call(*action)
            elif isinstance(action, actions.Wait):
                self.waiting = self.tasks[len(self.ranks)]
                yield 0.001 if self.is_woken else max(action.seconds, 0.1)
                result, self.is_woken, self.waiting = self.is_woken, False, None
            elif isinstance(action, actions.Deadline):
                self.spawn(self._give_up(action.seconds))
            elif isinstance(action, actions.Remember):
                self.errors.add(action.digest)
            elif isinstance(action, actions.Notice):
                self.run.count(action.kind)
            renew()
            try:
                action = core.send(result)
            except StopIteration as end:
                return end.value

    def _give_up(self, seconds):
        yield seconds
        need(self.faults[1:] or self.run.plan.bug, "U4: an end without a fault is in time")
        self.run.died("late")

    def _lead(self):
        def facts():
            return leader.Facts(self.clock.now_s, self.wish, self.run.step_of(self.run.copy),
                                self.run.by_handler)

        core = leader.Leader(facts(), self.run.every_s, GRACE_S)
        yield from self._drive(core.run(), lambda: setattr(core, "facts", facts()))

    # ---- as life.py does ----
    def program_ended(self, rank):
        self.ended_s = self.clock.now_s
        for other in self.ranks:
            if other.waits_for:
                other.task.wake(0.2 * self.dice.random())
        self.spawn(self._after_program(rank, self.members[rank.number]))

    def _after_program(self, rank, own):
        code = own.note_end(rank.code)
        self.wake()
        if not code:
            return
        is_asked = self.wish == leader.END_NOW or own.state().wants_end
        yield deaths.ANSWER_S if is_asked else verdicts.wait_before_blame_s(code, rank.output)
        if own.is_ending.is_set():
            return
        final = ""
        if not verdicts.was_killed(code, rank.output):
            death = deaths.Death(str(self.run.sites[rank.number]), rank.step, rank.output,
                                 rank.output, own.state().is_culprit)
            final = yield from self._drive(deaths.verdict(death, self.run.errors))
        self.run.died(rank.output, final)

    def watch_signals(self):
        while True:
            if any(own.state().wants_end for own in self.members):
                self.wake()
            yield 1.0

    def close(self):
        for task in self.tasks:
            task.is_over = True


class Run:
    """Is the coordinator, and the user who resumes after each stop."""

    def __init__(self, seed, counts):
        self.dice = dice = random.Random(seed)
        self.clock, self.counts = Clock(), counts
        self.sites = [site for site in range(dice.randint(1, 3)) for _ in range(dice.randint(1, 2))]
        self.disks = [dice.choice([0, site, site]) for site in range(self.sites[-1] + 1)]
        size, steps = len(self.sites), dice.randint(6, 14)
        bug = dice.randrange(steps), dice.sample(range(size), dice.randint(1, size))
        style = dice.choice(program.STYLES)
        self.plan = Plan(style, steps, dice.randint(2, 5), dice.choice([1, size]),
                         dice.randint(1, 2), dice.random() < 0.5,
                         dice.random() < 0.3 and style != program.AT_ONCE,
                         dice.choice([0.3, 2.0]), dice.choice([0.05, 0.5, 4.0]),
                         bug if dice.random() < 0.15 else None)
        self.every_s = dice.choice([0, 0, 4])
        self.copy, self.finished, self.by_handler = {}, 0, False
        self.errors, self.deaths, self.saved_at_death, self.bugs = set(), 0, 0, 0
        self.step_at_stop = 0
        self.outcome, self.is_stopping, self.start = None, False, Start(self)
        self.clock.spawn(self._faults())

    def count(self, what):
        self.counts[what] += 1

    @staticmethod
    def step_of(files):
        return max((step for step, _ in files.values()), default=0)

    def publish(self, files):
        plan, step = self.plan, self.step_of(files)
        parts = [each for each in files.values() if each == (step, True)]
        need(not files or len(parts) == plan.writers * plan.files, "U1: no torn save is chosen",
             files)
        self.copy = files

    def _restart(self, has_journals=True):
        start = self.start
        start.close()
        if has_journals and start.last_cut is None:
            start.copy_newest_cut()
        step = self.step_of(self.copy)
        need(step >= self.finished or not has_journals, "U2: no finished save is lost", step)
        self.finished, self.errors, self.is_stopping = step, start.errors, False
        self.start = Start(self)

    def ended(self, has_finished):
        start, plan, step = self.start, self.plan, self.step_of(self.copy)
        start.last_cut = True
        if has_finished:
            need(step == plan.steps, "U5: only the last step completes a run", step)
            self.outcome = "completed"
            return
        made = min(rank.step for rank in start.ranks)
        can_save = plan.style in (program.FRAMEWORK, program.FLAG) and not plan.bug
        if start.faults == [STOP] and can_save:
            need(step >= self.step_at_stop, "U4: a stop without a fault loses no step", step)
        self.count("ended at a save" if step == made > start.first_step else "ended without a save")
        self.bugs = 0
        self._restart()

    def died(self, cause, final=""):
        start = self.start
        is_by_bug = cause == "the bug" and not start.faults
        if final:
            is_twice = "twice" in final
            need(self.plan.bug or ERROR in start.faults,
                 "U6: only the program's own error ends a run", final)
            need(not is_twice or self.plan.bug, "U6: an error by chance gets a restart", final)
            self.outcome = "failed twice" if is_twice else "failed after a save"
            return
        self.bugs = self.bugs + 1 if is_by_bug else 0
        need(self.bugs < 2, "U7: the same error ends the run in its second start")
        if is_by_bug and self.plan.bug[1] == [0] and not self.plan.in_thread:
            need(self.plan.bug[0] % self.plan.every or start.first_step == self.plan.bug[0],
                 "U7: an error after a save ends the run")
        step = self.step_of(self.copy)
        self.deaths = 1 if step > self.saved_at_death + 1 else self.deaths + (not self.is_stopping)
        self.saved_at_death = step
        if self.deaths > DEATHS_MAX:
            self.outcome = "gave up"
        else:
            self._restart(cause != LOST_SITE)

    def _faults(self):
        plan, dice = self.plan, self.dice
        for number in range(dice.randint(0, 4)):
            save_s = plan.files * plan.file_s / plan.every
            run_s = plan.steps * (plan.step_s + save_s) + 2
            yield dice.random() * run_s * dice.choice([1, 1, 0.1])
            start, fault = self.start, dice.choice([*FAULTS, STOP])
            rank = dice.choice(start.ranks)
            start.faults.append(fault)
            self.count(fault)
            if fault == KILL:
                rank.kill()
            elif fault == ERROR:
                rank.error = f"by chance {number}"
            elif fault == LOST_SITE:
                self.died(LOST_SITE)
            elif fault == RETURN:
                start.wish = max(start.wish, leader.END_AT_SAVE)
            elif fault == SIGNAL_ONE:
                rank.signal()
            if fault == SIGNAL_ALL:
                for each, own in zip(start.ranks, start.members):
                    own.note_signal()
                    each.signal()
            if fault in (STOP, SIGNAL_ALL):
                start.wish, self.is_stopping = leader.END_NOW, True
                self.step_at_stop = min(each.step for each in start.ranks)
            if fault in (STOP, SIGNAL_ALL, RETURN):
                start.wake()
            if fault in (SIGNAL_ALL, SIGNAL_ONE):
                start.spawn(start.watch_signals())

    def finish(self):
        self.clock.run(lambda: self.outcome, RUN_S)
        need(self.outcome, "U3: each run ends")
        self.count(self.outcome)


def campaign(seeds):
    """Returns how often each situation occurred. Raises Violation with the seed."""
    counts, run = collections.Counter(), None
    with patched(lambda: run.clock):
        for seed in seeds:
            run = Run(seed, counts)
            try:
                run.finish()
            except Violation as why:
                raise Violation(f"seed {seed}", *why.args, run.plan, run.sites, run.disks,
                                run.start.faults) from None
    return counts
