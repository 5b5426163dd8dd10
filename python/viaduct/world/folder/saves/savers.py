"""Decides whether a thread or a process beside the training is in the middle of a save. No I/O.

A **job** is what such a writer does between two waits for work. A job that has written state into
the folder is a save until it ends. The names of its functions decide nothing.
"""
from __future__ import annotations

import collections
import dataclasses
import re
from collections.abc import Hashable, Mapping

PATIENCE_S = 60.0   # a save that writes nothing for so long is over
# A job of a new kind may turn out to be a save, whose first file comes later than another rank's.
NEW_KIND_S = 10.0
KINDS_MAX = 4096


@dataclasses.dataclass
class _Writer:
    kind: Hashable = None       # of its job, if that is known
    last_kind: Hashable = None
    since_s: float | None = None    # of the job's start or last write; None: it has no job
    path: str = ""              # that this job has written last
    first: str = ""             # that any of its jobs has written
    first_s: float = 0.0
    closing: str = ""           # that it had written last when it came back to the first
    # The paths of this job and of the one before, without their numbers.
    shapes: dict[str, str] = dataclasses.field(default_factory=dict)
    earlier: dict[str, str] = dataclasses.field(default_factory=dict)


class Savers:
    """Follows the writers of one rank. A writer's number is that of its thread or process."""

    def __init__(self) -> None:
        self._writers: dict[int, _Writer] = collections.defaultdict(_Writer)
        self._kinds: dict[Hashable, bool] = {}      # whether such a job writes state
        self._of_one_save: set[Hashable] = set()    # kinds whose thread has ended after a save
        self._is_first_look = True
        self.finished = 0       # how many saves have ended
        self.parted: tuple[str, str] | None = None      # files of two jobs that may be one save

    def wrote(self, number: int, path: str, now_s: float) -> None:
        writer = self._writers[number]
        if not writer.first:
            writer.first_s = now_s
        # It writes the same files in a loop, so its rounds show. One save may open a file twice.
        elif path == writer.first and now_s - writer.first_s > PATIENCE_S:
            writer.closing = writer.path
        writer.first, writer.path, writer.since_s = writer.first or path, path, now_s
        if len(writer.shapes) < KINDS_MAX:
            writer.shapes[re.sub(r"\d+", "*", path)] = path

    def numbers(self) -> list[int]:
        return list(self._writers)

    def note_kind(self, number: int, kind: Hashable) -> None:
        """Notes the kind of a thread that waits for input."""
        self._writers[number].last_kind = kind

    def ends_with_save(self, kind: Hashable) -> bool:
        """Returns whether such a thread serves one save. Its waits are then inside that save."""
        return kind in self._of_one_save

    def may_save(self, number: int, kind: Hashable) -> bool:
        """Returns whether that writer, or a job of that kind, has ever written state."""
        return self._kinds.get(kind, False) or (
            number in self._writers and bool(self._writers[number].first))

    def look(self, jobs: Mapping[int, Hashable], now_s: float, is_open: bool) -> dict[int, str]:
        """Returns the writers that may be in a save, each with its last file, if it has one.

        jobs: the kind of each living writer's job, or None if it waits for work.
        is_open: a file of the folder is open for writing, which may take any time.
        """
        if not (jobs or self._writers):
            self._is_first_look = False
            return {}
        had_save = any(each.path and each.since_s is not None for each in self._writers.values())
        busy = {}
        for number in {*jobs, *self._writers}:
            writer, kind = self._writers[number], jobs.get(number)
            if kind is not None and kind != writer.kind:
                self._begin(writer, kind, now_s)
            if writer.since_s is not None:
                if writer.path and is_open:
                    writer.since_s = now_s
                if self._saves(writer, kind is not None, now_s - writer.since_s):
                    busy[number] = writer.path
                else:
                    self._end(writer)
            if number not in jobs:
                if writer.last_kind is not None and writer.path:
                    self._of_one_save.add(writer.last_kind)
                del self._writers[number]
            elif kind is None:      # the end of each job shows, so its rounds are not needed
                writer.kind, writer.first, writer.closing = None, "", ""
        self._is_first_look = False
        self.finished += had_save and not any(busy.values())
        return busy

    def _begin(self, writer: _Writer, kind: Hashable, now_s: float) -> None:
        if writer.since_s is None:      # else it has already written
            writer.path, writer.since_s = "", now_s
        writer.kind = writer.last_kind = kind
        if self._is_first_look:     # it was there before the training
            self._kinds.setdefault(kind, False)

    def _end(self, writer: _Writer) -> None:
        """Two saves have files of the same names. Two parts of one save have none."""
        writer.since_s = None
        if writer.shapes:
            if writer.earlier and writer.earlier.keys().isdisjoint(writer.shapes):
                self.parted = self.parted or (max(writer.earlier.values()), writer.path)
            writer.earlier, writer.shapes = writer.shapes, {}

    def _saves(self, writer: _Writer, has_job: bool, quiet_s: float) -> bool:
        if len(self._kinds) > KINDS_MAX:
            self._kinds.clear()
            self._of_one_save.clear()
        if writer.kind is not None and (writer.path or not has_job or quiet_s > NEW_KIND_S):
            self._kinds[writer.kind] = self._kinds.get(writer.kind) or bool(writer.path)
        if not has_job or (writer.path and writer.path == writer.closing):
            return False
        return self._kinds.get(writer.kind, True) and quiet_s <= PATIENCE_S
