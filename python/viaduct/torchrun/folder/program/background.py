"""Notes for savers.py which job of a rank has written which file, and when it ends. No torch."""
from __future__ import annotations

import contextlib
import dataclasses
import os
import threading
import zlib
from collections.abc import Iterator
from typing import Any, Callable

from ....common import locks
from ....common.process_status import status_of
from ... import processes
from ..exchange.journal import Journal
from ..files import names
from ..saves import savers
from ..saves.savers import AWAITED, DOUBTED, ENDED, FAILED, Note
from . import writes

# A task of these modules gives a save to a process that lives on, and waits for its answer.
DELEGATES = ("torch.distributed.checkpoint._async_process_executor.",
             "torch_checkpointing.checkpoint_process.")
# These never serve more than one save, so copies wait for them without a limit.
OF_ONE_SAVE = (*DELEGATES, "torch.distributed.checkpoint._async_thread_executor.",
               "lightning.pytorch.plugins.io.", "pytorch_lightning.plugins.io.")
LOADERS = "torch.utils.data."       # their workers follow each other, so no copy could wait


@dataclasses.dataclass(eq=False)
class _Save:
    name: str
    began: int
    step: int
    state: int
    jobs: set[Job] = dataclasses.field(default_factory=set)     # that have not ended
    paths: set[str] = dataclasses.field(default_factory=set)
    logs: set[str] = dataclasses.field(default_factory=set)     # parts of it, if it has state
    has_state: bool = False
    has_failed: bool = False

    @property
    def function(self) -> int:
        return zlib.crc32(self.name.encode(errors="replace")) or 1


@dataclasses.dataclass(eq=False)
class Job:
    save: _Save
    exit_code: Callable[[], int | None] | None = None       # of a process; None while it runs


def _lineage(pid: int) -> Iterator[int]:
    """Yields a process and its ancestors. The first one may have ended."""
    while pid > 1 and pid != os.getpid():
        yield pid
        pid = status.parent if (status := status_of(pid)) else 0


class Background:
    """Follows the jobs of a rank, in the process that trains. Any thread may call it."""

    def __init__(self, journal: Journal, rank: int, folder: str) -> None:
        """Begins without jobs. folder: that of the rank's parent."""
        self._journal, self._rank, self._folder = journal, rank, folder
        self._lock, self._logs = locks.lock(), journal.logs()
        self._reader: writes.Reader | None = None
        self._moment, self._step = -1, journal.start.step
        self._saves: dict[tuple[str, int], _Save] = {}      # that have a job
        self._jobs: dict[int, Job] = {}     # by the number of a thread or a process
        self._trainers: set[int] = set()    # an optimizer may step in a thread of the backward pass
        self._writers: dict[str, _Save] = {}
        self._notes: list[Note] = []
        self._own_saves, self._own_moment, self._ended_saves = 0, -1, 0
        self._repeats: dict[str, tuple[int, int]] = {}      # by a file's name: how often, and when
        self.changes = 0    # how often a save with files has got another state

    @property
    def saves(self) -> int:
        """Returns how many saves this rank has finished. Both counts may be of the same saves."""
        return max(self._own_saves, self._ended_saves)

    # ---- for jobs.py ----
    def begin(self, name: str, is_task: bool = False) -> Job:
        """Returns a new job. One begun by another job is a part of that save, once it writes."""
        with self._lock:
            if outer := self._jobs.get(threading.get_native_id()):
                return Job(outer.save)
            lives_on = name.startswith(LOADERS) or not (is_task or self._moment >= 0)
            return self._new(name, self._moment, DOUBTED if lives_on else AWAITED)

    def run(self, job: Job, function: Callable[[], Any]) -> Any:
        with self._lock:
            self._take_writes()
            outer = self._jobs.get(number := threading.get_native_id())     # a pool's thread
            self._jobs[number] = job
        has_worked = False
        try:
            result, has_worked = function(), True
            return result
        finally:
            with self._lock:
                self.end(job, has_worked)
                self._jobs.pop(number, None)
                self._jobs.update({number: outer} if outer else {})

    def follow(self, name: str, pid: int, exit_code: Callable[[], int | None]) -> None:
        with self._lock:
            self._end_processes()
            self._jobs[pid] = self.begin(name)
            self._jobs[pid].exit_code = exit_code

    def end(self, job: Job, has_worked: bool) -> None:
        with self._lock:
            self._take_writes()
            if job not in (save := job.save).jobs:
                return
            save.jobs.remove(job)
            save.has_failed |= not has_worked
            if not save.jobs:
                self._saves.pop((save.name, save.began), None)
                self._ended_saves += save.has_state
                for path in save.logs if save.has_state else ():
                    self._note(save, path)
                # A writer that has lived on may have begun long before what it writes.
                failed = FAILED if save.state == AWAITED else DOUBTED
                self._change(save, failed if save.has_failed else ENDED)
            with contextlib.suppress(OSError):      # the next look tries again
                self._flush()

    def _end_processes(self) -> None:
        for pid, job in list(self._jobs.items()):
            if job.exit_code and (code := job.exit_code()) is not None:
                self.end(job, code == 0)
                del self._jobs[pid]

    # ---- the notes ----
    def _new(self, name: str, began: int, state: int) -> Job:
        save = self._saves.setdefault((name, began), _Save(name, began, self._step, state))
        save.jobs.add(job := Job(save))
        return job

    def _note(self, save: _Save, path: str = "") -> None:
        self._notes.append(Note(self._rank, save.function, save.began, self._moment,
                                (save.step, self._step), save.state, path))

    def _change(self, save: _Save, state: int) -> None:
        save.state = state
        if save.paths or state == FAILED:
            self.changes += 1
            self._note(save)

    def _flush(self) -> None:
        if self._notes:
            self._journal.add_savers(self._rank, self._notes)
            self._notes = []

    def _job_of(self, write: writes.Write) -> Job | None:
        """Returns a write's job. None: the writer is the thread that trains, or has ended."""
        if write.thread == os.getpid() or write.thread in self._trainers:
            return None
        numbers = [write.thread]
        if write.pid != os.getpid():    # a shell script copies each file with another process
            numbers = [write.pid, *_lineage(write.parent_pid)]
            for save in self._saves.values():
                if save.name.startswith(DELEGATES) and save.jobs & {*self._jobs.values()}:
                    return next(iter(save.jobs))
        if known := [self._jobs[each] for each in numbers if each in self._jobs]:
            return known[0]
        # It has begun unseen, as in native code, or it is no child of this process.
        above = set(_lineage(os.getppid()))
        living = [each for each in numbers
                  if each not in above and processes.pid_of(processes.name_of(each))]
        if not living:
            return None
        name = processes.name_of(living[-1])
        job = self._jobs[living[-1]] = self._new(f"{self._rank} {name}", -1, DOUBTED)
        job.exit_code = lambda: None if processes.pid_of(name) else 0
        return job

    def _is_log(self, path: str) -> bool:
        if not (path in self._logs or names.is_log(path) or names.holds_state(path)):
            self._logs = self._journal.logs()   # the keeper may have found out that it is one
        return path in self._logs or names.is_log(path)

    def _take_writes(self) -> None:
        for write in self._reader.take() if self._reader else ():
            if names.is_local(path := write.path):
                continue
            if self._is_log(path):
                if known := self._jobs.get(write.thread) or self._jobs.get(write.pid) or (
                        self._jobs.get(write.parent_pid)):
                    known.save.logs.add(path)
                continue
            if not (job := self._job_of(write)):
                if names.is_save(path) and self._own_moment != self._moment:
                    self._own_saves, self._own_moment = self._own_saves + 1, self._moment
                if self._writers.pop(path, None):
                    self._notes.append(Note(self._rank, 0, -1, self._moment, (0, 0), ENDED, path))
                continue
            (save := job.save).jobs.add(job)
            self._saves.setdefault((save.name, save.began), save)
            save.state = save.state or AWAITED
            save.has_state |= names.is_save(path)
            if save.state == DOUBTED and names.is_save(path):   # each of its saves repeats a name
                count, moment = self._repeats.get(name := os.path.basename(path), (0, -1))
                self._repeats[name] = (count := count + (moment != self._moment)), self._moment
                self._own_saves = max(self._own_saves, count - 1)
            if self._writers.get(path) is not save:
                self._writers[path] = save
                save.paths.add(path)
                self._note(save, path)

    # ---- for watcher.py ----
    def catch_up(self) -> None:
        """Notes the writes so far, and the processes that have ended."""
        with self._lock:
            self._end_processes()
            self._take_writes()
            self._flush()

    def begin_step(self, step: int, moment: int) -> None:
        """Updates the jobs before a step's look, so that look has all files of the ended ones."""
        with self._lock:
            self._trainers.add(threading.get_native_id())
            self._jobs.pop(threading.get_native_id(), None)
            if not self._reader:
                self._reader = writes.Reader(self._folder)
                self._reader.take()
            self.catch_up()
            first = self._journal.start.step
            for save in self._saves.values():
                if save.state == AWAITED and not save.name.startswith(OF_ONE_SAVE) and (
                        not savers.is_awaited(save.step - first, step - first)):
                    self._change(save, DOUBTED)
            self._moment, self._step = moment, step + 1

    def awaited(self) -> tuple[str, list[tuple[int, int]]]:
        """Returns a file of a save that is under way, and each function that runs, since when."""
        with self._lock:
            self._take_writes()
            self._flush()
            saves = [save for save in self._saves.values() if save.state == AWAITED]
            path = max((max(save.paths) for save in saves if save.has_state), default="")
            running = {save.function: save.began for save in reversed(saves)}
        return "" if names.given().marker else path, [*running.items()][:savers.FUNCTIONS_MAX]

    def close(self) -> None:
        if self._reader:
            self._reader.close()
            self._reader = None
