"""Runs in each rank before each step, and notes what the folder holds (see cuts.py). No torch."""
from __future__ import annotations

import os
import time
from collections.abc import Iterable, Mapping
from typing import Callable

from . import cuts, disk, entries, names, stored, union, writers
from .changes import Changes
from .entries import ABSENT, FILE, GONE, Listing
from .journal import MARKS_KEPT, Journal

SHARE = 0.003           # of the time, for reading the folder after changes; a third of it without
BURST_S = 0.25
THREAD_PATIENCE_S = 60  # a thread that changes nothing for so long is not inside a save
HOLD_MAX_S = 300        # half of NCCL's timeout
HOLD_SHARE, HOLD_BURST_S = 0.01, 5.0
FLUSH_S = 0.5
TAIL_BYTES = 4096
EXTRAS_KEPT = 2

Chunks = Callable[[], Iterable[bytes]]


class Watcher:
    def __init__(self, journal: Journal, rank: int, extras: Mapping[str, Chunks]) -> None:
        self._journal, self._rank, self._extras = journal, rank, extras
        self._changes, self._logs = Changes(journal.root), journal.logs()
        self._counter = os.open(journal.counter(rank), os.O_WRONLY | os.O_CREAT, 0o600)
        self._listing = journal.base().listing
        self._marks: list[tuple[int, str]] = []
        self._digest, self._doubt = "", ""      # of the last reading; a doubt asks for another
        self._clock, self._moment = cuts.Clock(), 0
        self._base_stamp = journal.base_stamp()
        self._tails: dict[str, tuple[int, bytes]] = {}  # of texts: where the last lines begin
        self._open: set[str] = set()
        self._alone: dict[str, int] = {}    # the step at which it last changed without a save
        self._beating: set[str] = set()     # that has happened in two steps in a row
        self._credit_s, self._stride = BURST_S, 1
        self._read_step = journal.start.step
        self._read_s = self._flushed_s = self._active_s = self._began_s = time.monotonic()
        self._held_s = 0.0

    def before_step(self, step: int, calls: int = 0) -> None:
        """step: how many the run has made. calls: of the whole world, in this start."""
        last, self._moment = self._moment, self._clock.moment(step, calls)
        now_s, thread = time.monotonic(), writers.saving_thread()
        has_changed = self._changes.any(self._logs)
        if not thread or (has_changed and not self._changes.is_blind):
            self._active_s = now_s
        elif now_s - self._active_s > THREAD_PATIENCE_S:
            thread = None
        flushes = self._journal.start.nodes > 1 and now_s - self._flushed_s >= FLUSH_S
        is_unsure = has_changed or bool(self._doubt) or not self._marks or (
            flushes and self._journal.rumor() != self._digest)
        # Strides are powers of two, so that ranks which must save time read at the same steps.
        if step % self._stride == 0 or (is_unsure and self._credit(now_s) > 0 and not thread):
            self._read_in_budget(step, now_s, learns=not thread)
        elif has_changed:
            self._doubt = "the folder changes in each step"
        doubt = f"a thread is in {thread.co_name}()" if thread else self._doubt
        digest = "" if doubt else self._digest
        is_new = not self._marks or self._marks[-1][1] != digest
        if is_new:
            # The rank has not looked at the moments between its steps.
            gap = [(last + 1, "")] if self._marks and last + 1 < self._moment else []
            self._marks = [*self._marks, *gap, (self._moment, digest)][-MARKS_KEPT:]
            self._journal.set_marks(self._rank, self._marks, doubt)
        os.pwrite(self._counter, self._moment.to_bytes(8, "little"), 0)
        if flushes or is_new:
            os.close(os.dup(self._counter))     # NFS sends it now
            self._flushed_s = now_s
        if is_new and digest:
            self._obey_hold(now_s)

    def _obey_hold(self, now_s: float) -> None:
        """The parent asks for it when a save was overwritten before it could copy it."""
        hold = self._journal.hold()
        if hold and self._held_s < HOLD_BURST_S + HOLD_SHARE * (now_s - self._began_s):
            while self._journal.hold() == hold and time.monotonic() - now_s < HOLD_MAX_S:
                time.sleep(0.01)
            self._held_s += time.monotonic() - now_s

    def _credit(self, now_s: float) -> float:
        return min(BURST_S, self._credit_s + SHARE * (now_s - self._read_s))

    def _read_in_budget(self, step: int, now_s: float, learns: bool) -> None:
        before, began_s = self._listing, time.thread_time()
        self._read(step, learns)
        # Waits for a file server count, but a busy machine must not use up the credit.
        cost_s = min(time.monotonic() - now_s, 4 * (time.thread_time() - began_s))
        step_s = max((now_s - self._read_s) / max(step - self._read_step, 1), 1e-6)
        self._stride = 1 << int(3 * cost_s / SHARE / step_s).bit_length()
        self._credit_s, self._read_s, self._read_step = self._credit(now_s) - cost_s, now_s, step
        if self._extras and entries.saves(self._listing).items() - before.items():
            self.write_extras(step)

    def _read(self, step: int, learns: bool) -> None:
        journal = self._journal
        self._logs = journal.logs()
        self._changes.await_root()
        found = disk.scan(journal.root, self._logs, journal.is_shared, self._changes.watch)
        # After a delivery, other sites may still have a file that has come and gone here.
        base_stamp, self._base_stamp = self._base_stamp, journal.base_stamp()
        if (entries.digest(found), base_stamp) == (self._digest, self._base_stamp) and (
                not self._doubt):
            return
        changed = {path: entry for path, entry in found.items() if entry.kind == FILE
                   and entry.stamp != self._listing.get(path, ABSENT).stamp}
        opened = {path for path in writers.open_files(journal.root, writers.family())
                  if found.get(path, ABSENT).kind == FILE}
        if learns and (logs := self._find_logs(changed, opened)
                       | self._find_reports(changed, found, step)):
            journal.add_logs(logs)
            self._logs |= logs
            found.update({path: found[path]._replace(kind=entries.LOG) for path in logs})
        self._open = opened - self._logs
        disk.await_tick(changed.values())
        self._doubt = f"{min(self._open)} is open for writing" if self._open else ""
        digest = entries.digest(found)
        # A writer may have closed its file between the two looks.
        if self._changes.any(self._logs) and digest != entries.digest(
                disk.scan(journal.root, self._logs, journal.is_shared, self._changes.watch)):
            self._doubt = "the folder changes during the steps"
        before = self._listing
        self._listing = union.advance(before, journal.base().listing, found, step)
        has_lost = any(entry.kind == GONE and entry != before.get(path)
                       for path, entry in self._listing.items())
        if (digest != self._digest or has_lost) and self._rank == journal.start.ranks[0]:
            journal.add_listing(self._moment, self._listing)
        self._digest = digest

    def _find_logs(self, changed: Listing, opened: set[str]) -> set[str]:
        """Text that gets further lines, or that stays open from step to step."""
        logs = set()
        for path in {*changed, *opened}:
            if names.holds_state(path):
                continue
            old_at, old = self._tails.pop(path, (0, b""))
            try:
                with open(self._journal.root / path, "rb") as file:
                    at = max(os.fstat(file.fileno()).st_size - TAIL_BYTES, 0)
                    head, there, tail = (os.pread(file.fileno(), TAIL_BYTES + 1, offset)
                                         for offset in (0, old_at, at))
            except disk.VANISHED:
                continue
            if b"\0" in head + tail:
                continue
            if path in opened & self._open and (head or path.endswith((".txt", ".json"))):
                logs.add(path)
            elif old and there != old and there.startswith(old):
                logs.add(path)
            elif tail.endswith(b"\n") and len(tail) <= TAIL_BYTES:
                self._tails[path] = at, tail
        return logs

    def _find_reports(self, changed: Listing, found: Listing, step: int) -> set[str]:
        """Files that are rewritten between the saves. Each new version would spoil a cut."""
        def is_state(path: str) -> bool:
            return not (names.is_description(path) or names.is_pulse(path))

        # At another site, such a file may be all that its ranks add to a save.
        again, has_rank_0 = set(), 0 in self._journal.start.ranks
        for path in () if any(map(is_state, changed)) else changed:
            if path in self._alone and names.is_description(path) and has_rank_0:
                again.add(path)
            elif self._alone.get(path) == step - 1:
                self._beating.add(path)
            self._alone[path] = step
        # A program may have no other state than its progress.
        if self._beating and any(map(is_state, [*changed, *entries.saves(self._listing)])):
            again, self._beating = again | self._beating, set()
        return {path for path in again if found.get(path, ABSENT).has_bytes}

    def write_extras(self, step: int) -> None:
        for name, chunks in self._extras.items():
            made = stored.write_file(self._journal.folder / f".extra-{self._rank}", chunks())
            made.replace(made.with_name(f"extra.{step}.{self._moment}.{name}{made.suffix}"))
            for old in [path for _, _, its, path in self._journal.extras()
                        if its == name][:-EXTRAS_KEPT]:
                old.unlink(missing_ok=True)
