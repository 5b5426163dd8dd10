"""A model of a rank's program, and of what Viaduct's hooks do inside it."""
import signal
from typing import NamedTuple

from viaduct.torchrun import channel
from viaduct.torchrun.folder.saves import cuts, savers
from viaduct.torchrun.saving import words

STYLES = FRAMEWORK, FLAG, AT_ONCE, EXITS, NO_HANDLER = (
    "framework", "handler sets a flag", "handler saves", "handler exits", "no handler")


class Plan(NamedTuple):
    style: str
    steps: int
    every: int
    writers: int        # the first ranks write a part of each save
    files: int          # of each part
    in_place: bool
    in_thread: bool
    step_s: float
    file_s: float
    bug: tuple | None   # a step, and the ranks that raise the same error there in each start


class Exit(Exception):
    def __init__(self, code, output=""):
        self.code, self.output = code, output


class Disk:
    def __init__(self):
        self.batches = []       # a path, the step of its save, and whether it is whole
        self.opened = {}        # by path: the rank, and the step of its save

    def close(self, path, is_whole):
        self.batches.append((path, self.opened.pop(path)[1], is_whole))


class Rank:
    """Is also the Program of its parent's Member."""

    def __init__(self, start, number, disk):
        self.start, self.number, self.disk = start, number, disk
        self.plan, self.dice, self.clock = start.run.plan, start.run.dice, start.run.clock
        self.counts = [0] * channel.TIMES
        self.counts[channel.STEPS] = self.step = start.first_step
        self.words = self.task = self.code = self.thread = None
        self.output, self.written, self.marks, self.moment = "", [], [], None
        self.awaits_rank = self.flag = self.in_handler = self.is_ready = self.is_signalled = False
        self._cut_clock, self._calls, self._began, self._has_written = cuts.Clock(), 0, 0, False
        self.notes, self.running = [], []      # for savers.py
        self._was_terminated = self._ends = False
        self.waits_for = None   # the number of a collective
        self.error = None       # to raise at the next chance

    # ---- for the Member ----
    def last_output(self):
        return self.output

    def has_hidden_end(self, name):
        return False

    def is_child(self, pid):
        return False

    def warn(self, number):
        return False

    def terminate(self):
        self._was_terminated = True
        self.signal()

    def end(self, grace_s):
        def later():
            yield grace_s
            self.kill()

        if not self._ends and self.code is None:
            self._ends = True
            if not self._was_terminated:
                self.terminate()
            self.start.spawn(later())

    # ---- signals ----
    def signal(self):
        if self.code is None:
            if not self.is_ready or (self.plan.style == NO_HANDLER) or (
                    self.plan.style == FRAMEWORK and not self.words[words.CAN_SAVE]):
                self._ended(-signal.SIGTERM)
            elif self.plan.style == FRAMEWORK:
                self.words[words.WANTS_END] = 1
            elif not self.in_handler:
                self.is_signalled = True
                self.task.wake()

    def kill(self):
        if self.code is None:
            self._ended(-signal.SIGKILL)

    def _is_writing(self):
        return any(rank is self for rank, _ in self.disk.opened.values())

    def _note_exit(self, how):
        self.words[words.EXIT], self.words[words.EXIT_PID] = how, 1

    def _handle(self):
        self.is_signalled, self.in_handler, self.written = False, True, []
        self.words[words.HANDLER] = words.ENTERED
        self.words[words.HANDLED_S] = int(self.clock.now_s)
        self._note_exit(words.TORN if self._is_writing() else words.UNKNOWN)
        if self.plan.style == AT_ONCE:
            yield from self._save(self.step, self._pause)
        if self.plan.style != FLAG:
            raise Exit(0)
        self.flag, self.in_handler = True, False
        self.words[words.HANDLER], self.words[words.EXIT] = words.RETURNED, words.UNKNOWN

    def _pause(self, seconds):
        yield seconds
        if self.is_signalled:
            yield from self._handle()
        if self.error:
            raise Exit(1, self.error)

    # ---- the training ----
    def _sum(self, value=0):
        """A collective of all ranks."""
        self._calls += 1
        values = self.start.sums.setdefault(self._calls, [])
        values.append(value)
        ranks = self.start.ranks
        if len(values) == len(ranks):
            for rank in ranks:
                if rank is not self and rank.waits_for == self._calls:
                    rank.task.wake(self.dice.random() * 0.05)
        self.waits_for = self._calls
        while len(values) < len(ranks):
            if any(rank.code is not None for rank in ranks):
                raise Exit(1, "WorldLost")
            yield from self._pause(None)
        self.waits_for = None
        return sum(values)

    def _save(self, step, pause, in_thread=False):
        plan = self.plan
        for index in range(plan.files * (self.number < plan.writers)):
            yield from pause(self.dice.random() * plan.file_s)
            path = f"{'last' if plan.in_place else step}/{self.number}-{index}.pt"
            self.disk.opened[path] = self, step
            self.written.append(path)
            if in_thread:
                self._note(step, savers.AWAITED, path)
            yield from pause(self.dice.random() * plan.file_s)
            if path in self.disk.opened:    # else a handler has written it meanwhile
                self.disk.close(path, True)
        if in_thread and self._has_written:
            self._note(step, savers.ENDED)

    def _note(self, step, state, path=""):
        self._has_written = bool(path)
        self.notes.append(savers.Note(self.number, 1, self._began, self.moment, (step, self.step),
                                      state, path))

    def _join(self):
        while self.thread and not self.thread.is_over:
            yield from self._pause(0.1)

    def _periodic_save(self):
        def sleep(seconds):
            yield seconds

        if not self.plan.in_thread:
            yield from self._save(self.step, self._pause)
            return
        yield from self._join()
        self._began = self.moment
        self.thread = self.start.spawn(self._save(self.step, sleep, True))

    def _saver(self):
        """As background.py does."""
        self.running = [(1, self._began)] if self.thread and not self.thread.is_over else []
        return self._has_written

    def _before_step(self):
        """As watcher.py does."""
        last, self.moment = self.moment or 0, self._cut_clock.moment(self.step, self._calls)
        state = "" if self._saver() or self.disk.opened else str(len(self.disk.batches))
        if not self.marks or self.marks[-1][1] != state:
            gap = [(last + 1, "")] if self.marks and last + 1 < self.moment else []
            self.marks += [*gap, (self.moment, state)]
        self.start.note_step(self)

    def _chance(self):
        """As chances.py does."""
        own = self.words
        own[words.CHANCES] += 1
        while own[words.TARGET] == words.DECIDING:
            yield from self._pause(0.02)
        if not 0 < own[words.TARGET] <= own[words.CHANCES]:
            return
        yield from self._join()
        yield from self._save(self.step, self._pause)
        target = own[words.SAVED] = own[words.TARGET]
        while target and own[words.TARGET] == target:
            yield from self._pause(0.05)
        if own[words.TARGET] == words.LEAVE:
            raise Exit(128 + signal.SIGTERM)

    def _train(self):
        plan = self.plan
        yield self.dice.random() * 2
        self.is_ready, self.words[words.CAN_SAVE] = True, plan.style == FRAMEWORK
        while self.step < plan.steps:
            yield from self._pause(plan.step_s * (0.5 + self.dice.random()))
            if plan.bug and plan.bug[0] == self.step and self.number in plan.bug[1]:
                raise Exit(1, "the bug")
            if (yield from self._sum(self.flag)):
                yield from self._join()
                yield from self._save(self.step, self._pause)
                raise Exit(0)
            self._before_step()
            self.step += 1
            self.counts[channel.STEPS], self.counts[channel.STEPPING_PID] = self.step, 1
            if self.step % plan.every == 0 or self.step == plan.steps:
                yield from self._periodic_save()
            if plan.style == FRAMEWORK and self.step < plan.steps:
                yield from self._chance()
        self.words[words.CAN_SAVE] = 0
        self.words[words.TRAINED_STEP] = self.step * (plan.style == FRAMEWORK)
        yield from self._join()
        yield from self._pause(self.dice.random() * plan.step_s)

    def run(self):
        try:
            yield from self._train()
            raise Exit(0)
        except Exit as end:
            self.output, is_saving = end.output, self._saver()
            if not self.words[words.HANDLER]:
                self._note_exit(words.ORDERLY)
            elif self.words[words.EXIT] != words.TORN:
                is_torn = self._is_writing() or is_saving
                self._note_exit(words.TORN if is_torn else words.ORDERLY)
            self._ended(end.code)

    def _ended(self, code):
        self.code, self.task.is_over = -signal.SIGTERM if self._ends else code, True
        if self.thread:
            self.thread.is_over = True
        for path in [path for path, (rank, _) in self.disk.opened.items() if rank is self]:
            self.disk.close(path, False)
        self.start.program_ended(self)
