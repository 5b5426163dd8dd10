"""Shows savers.py what the other threads and the child processes of a rank do. No torch."""
from __future__ import annotations

import contextlib
import os
import re
import sysconfig
import threading
import time
from collections.abc import Hashable, Iterator
from pathlib import Path
from types import CodeType, FrameType

from .... import patches
from ... import channel, frames, processes
from ..exchange.journal import Journal
from ..files import names
from ..saves.savers import Savers
from . import writes

_LIBRARY = sysconfig.get_path("stdlib") + os.sep
_OWN = os.path.dirname(patches.__file__) + os.sep
_QUEUES = "queue", "multiprocessing.queues", "multiprocessing.connection", "selectors"
_RUNNERS = "threading", "concurrent.futures.thread", "multiprocessing.pool"
_AWAITS_INPUT = re.compile("futex|pipe|poll|unix_stream|sk_wait")   # in /proc/PID/wchan
_FOREIGN = "a process, or a thread without Python"


def _is_of_python(code: CodeType) -> bool:
    name = code.co_filename
    return name.startswith("<frozen") or (name.startswith(_LIBRARY) and "-packages" not in name)


def job_of(frame: FrameType | None) -> tuple[CodeType | None, bool]:
    """Returns the outermost function of a thread's job, and whether the thread waits for input."""
    job, of_python, waits = None, None, False
    while frame:
        if not _is_of_python(frame.f_code):
            job = frame.f_code
        elif not job and (module := frame.f_globals.get("__name__")) not in _RUNNERS:
            waits |= module in _QUEUES
            of_python = frame.f_code    # such as shutil.copytree
        frame = frame.f_back
    return None if job and job.co_filename.startswith(_OWN) else job or of_python, waits


def _awaits_signal(frame: FrameType) -> bool:
    return frame.f_code is threading.Condition.wait.__code__


def _lineage(pid: int) -> Iterator[int]:
    while pid > 1 and (status := processes.status_of(pid)) and not status.has_ended:
        yield pid
        pid = status.parent


class Background:
    """Lives in the process that trains."""

    def __init__(self, journal: Journal, rank: int, folder: str) -> None:
        """folder: that of the rank's parent."""
        self._journal, self._rank, self._reader = journal, rank, writes.Reader(folder)
        self._savers, self._logs = Savers(), journal.logs()
        self._is_saving = False
        self._own_saves = 0     # steps after which the training thread has written state
        self._children: dict[int, str] = {}     # that have written since the last step
        self._threads: set[int] = set()         # those of Python at the last look
        self._reader.take()

    @property
    def saves(self) -> int:
        """Returns how many saves this rank has finished. Both counts may be of the same saves."""
        return max(self._own_saves, self._savers.finished)

    def _is_state(self, path: str) -> bool:
        if not names.is_save(path) or path in self._logs or names.is_local(path):
            return False
        if not names.holds_state(path):     # the keeper may have found out that it is a log
            self._logs = self._journal.logs()
        return path not in self._logs

    def _take_writes(self, now_s: float) -> None:
        if not (records := self._reader.take()):
            return
        pid, has_saved = os.getpid(), False
        for write in (each for each in records if self._is_state(each.path)):
            # An optimizer may step in a thread of the backward pass, while the main thread saves.
            if write.thread in (pid, threading.get_native_id()):
                has_saved = True
            elif write.pid == pid:
                self._savers.wrote(write.thread, write.path, now_s)
            else:
                # A shell script copies each file with another process.
                for each in {write.pid, write.parent_pid} - {pid}:
                    if pid in _lineage(each):
                        self._savers.wrote(each, write.path, now_s)
                        self._children[each] = write.path
        self._own_saves += has_saved

    def _job(self, number: int, frame: FrameType) -> CodeType | None:
        job, waits = job_of(frame)
        if waits:
            self._savers.note_kind(number, job)
            return job if self._savers.ends_with_save(job) else None
        # Monitors wait for an event. So may a save, between two of its files.
        return None if _awaits_signal(frame) and not self._savers.may_save(number, job) else job

    def _jobs(self) -> dict[int, Hashable]:
        own = threading.get_ident(), threading.main_thread().ident
        others = [each for each in threading.enumerate()
                  if each.ident not in own and not each.name.startswith("viaduct")]
        stacks = frames.of_threads() if others else {}
        # The own frame would form a cycle that keeps the program's tensors alive.
        stacks.pop(own[0], None)
        found: dict[int, Hashable] = {}
        for thread in others:
            if thread.native_id and (frame := stacks.get(thread.ident or 0)):
                found[thread.native_id] = self._job(thread.native_id, frame)
        # The kernel still lists a thread for a moment after join() has returned.
        ended, self._threads = self._threads - found.keys(), set(found)
        for number in set(self._savers.numbers()) - found.keys() - ended:
            if (status := processes.status_of(number)) and not status.has_ended:
                with contextlib.suppress(OSError):
                    waits = _AWAITS_INPUT.search(Path(f"/proc/{number}/wchan").read_text())
                    found[number] = None if waits else _FOREIGN
        return found

    def _look(self, is_open: bool) -> dict[int, str]:
        now_s = time.monotonic()
        self._take_writes(now_s)
        jobs = self._jobs()
        for number in jobs.keys() & self._children.keys():
            self._tell(path := self._children[number], (
                f"a process beside rank {self._rank} writes {path} while the training continues. "
                "Since Viaduct cannot be sure when such a save is finished"))
        self._children.clear()
        busy = self._savers.look(jobs, now_s, is_open)
        if parted := self._savers.parted:
            self._savers.parted = None
            self._tell(parted[1], f"a thread of rank {self._rank} has written {parted[0]}, and "
                                  f"after a pause {parted[1]}. If these belong to one save")
        self._is_saving = any(self._savers.may_save(number, jobs.get(number)) for number in busy)
        return {} if names.given().marker else busy

    def is_saving(self) -> bool:
        """Returns whether a writer of state is at work. A thread of a new kind is none."""
        return bool(self._look(False)) and self._is_saving

    def doubt(self, is_open: bool) -> str:
        """Returns why a save may be under way beside the training, or nothing."""
        if not (busy := self._look(is_open)):
            return ""
        if not (path := max(busy.values())):
            return f"a thread of rank {self._rank} may be about to save"
        return (f"rank {self._rank} has written {path} beside the training, and may write more. If "
                "each save ends with a certain file, name that file in checkpoint.marker")

    def _tell(self, path: str, doubt: str) -> None:
        if not (names.given().marker or names.has_own_marker(path)):
            channel.notice("save_in_background", (
                f"{doubt}, a restart may get a part of it. To prevent that, name the file that "
                "each save writes last, as in `checkpoint: {marker: LAST_FILE}`"))

    def close(self) -> None:
        self._reader.close()
