"""Decides which files from beside the training belong to a finished save. No I/O.

A **job** is a thread, a task of a thread pool, or a child process. The jobs that run one function
and begin after one step make one save, also at different ranks. That save is finished when all of
them have ended without an error. Until then it is awaited. If a job fails or lives on, as a thread
behind a queue does, nothing shows where its saves end, and its files are doubtful. After a failure,
so are all other files of that step, because they may lack the job's part.

A job counts as a save from its start if its function has saved before. The other parts of a save
may be finished before this job has opened a file. To wait for all jobs would include those of a
data loader.

Copies wait for a job for a limited number of steps. Its files are then doubtful until it ends. A
thread for one save looks like a thread that serves all saves. The limit never makes a save count.
"""
from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from ..files import entries, names

ENDED, AWAITED, DOUBTED, FAILED = range(4)
AWAITED_STEPS_MIN = 100
UNKNOWN = -1            # as the moment of a save
FUNCTIONS_MAX = 15      # in a label, and in a rank's counter


def is_awaited(began_step: int, step: int) -> bool:
    """Returns whether copies still wait for a job. Both steps count from the program's start.

    This only chooses between an older copy and one with doubtful files.
    """
    return step - began_step < max(began_step, AWAITED_STEPS_MIN)


class Note(NamedTuple):
    """Says that a rank's jobs of one save have written a path, or have got another state."""

    rank: int
    function: int   # a hash of its name; 0: the thread that trains
    began: int      # the moment of the rank's last step before the jobs began; see cuts.Clock
    moment: int     # the same for this note
    steps: Sequence[int]    # that the run had made at those two times
    state: int
    path: str = ""


class Savers:
    """Collects the notes of all ranks."""

    def __init__(self, functions: Iterable[int] = ()) -> None:
        """Begins without notes. functions: those that have saved in earlier starts."""
        self.functions = dict.fromkeys(functions)
        self._saves: dict[tuple[int, int], dict[int, Note]] = {}    # each rank's last note
        self._doubted: set[tuple[int, int]] = set()     # at any time
        self._failed: dict[tuple[int, int], int] = {}   # with the step at which it began
        self.writers: dict[str, list[Note]] = {}
        self._running: list[Sequence[int]] = []

    def add(self, sites: Iterable[Sequence[Any]]) -> None:
        """Adds each site's new notes, and the function and the beginning of its awaited jobs."""
        self._running = []
        for rows, running in sites:
            self._running += running
            for note in (Note(*row) for row in rows):
                self._saves.setdefault(note[1:3], {})[note.rank] = note
                if note.state in (DOUBTED, FAILED):
                    self._doubted.add(note[1:3])
                if note.state == FAILED:
                    self._failed[note[1:3]] = note.steps[0]
                if note.path:
                    self.writers.setdefault(note.path, []).append(note)
                if note.state == AWAITED and note.path and names.is_save(note.path):
                    self.functions[note.function] = None

    def _is_over(self, save: tuple[int, int], cut: int) -> bool:
        return save not in self._failed and all(
            note.state == ENDED and note.moment < cut for note in self._saves[save].values())

    def finished(self, cuts: Sequence[int]) -> list[int]:
        """Returns the cuts at which no save was awaited.

        A job may not have opened a file yet, while the other parts of its save are there.
        """
        if names.given().marker:
            return list(cuts)
        first = min((began for function, began in self._running if function in self.functions),
                    default=math.inf)
        saves = [save for save in self._saves if save[0] in self.functions
                 and save not in self._doubted and not self._is_over(save, min(cuts, default=0))]
        return [cut for cut in cuts if cut <= first
                and all(cut <= save[1] or self._is_over(save, cut) for save in saves)]

    def moments(self, count: int) -> list[int]:
        """Returns what moment_of() may give for the running jobs, and for so many last saves."""
        last = sorted({began for function, began in self._saves if function in self.functions})
        return [began + 1 for began in {*last[-count:], *(each[1] for each in self._running)}]

    def failed_steps(self, cut: int) -> set[int]:
        """Returns the steps at which a saving job has begun before that cut, and has failed."""
        return {step for (function, began), step in self._failed.items()
                if function in self.functions and 0 <= began < cut}

    def _last_write(self, path: str, cut: int) -> Note | None:
        """Returns a job's last write of a file at a cut. None: the thread that trains wrote it."""
        last = max((note for note in reversed(self.writers.get(path, ()))
                    if note.began < cut >= note.moment), key=lambda note: note.moment, default=None)
        return last if last and last.function else None

    def moment_of(self, save: Sequence[str], step: int, cut: int) -> tuple[int, set[str]]:
        """Returns the moment whose state a save has, and all that its jobs have written.

        save: its files, the largest first. A job may have renamed a folder above them, which shows
        nothing if that job has ended before the save's step.
        """
        def may_have_saved(last: Note | None) -> bool:
            return last is not None and (last[1:3] in self._doubted
                                         or step <= self._saves[last[1:3]][last.rank].steps[1] + 1)

        lasts = [next(filter(may_have_saved, (self._last_write(each, cut)
                                              for each in (path, *entries.ancestors(path)))), None)
                 for path in (save if self.writers else ())]
        if lasts and lasts[0] and lasts[0][1:3] in self._doubted:
            return UNKNOWN, set()
        if not (jobs := {last[1:3] for last in lasts if last} - self._doubted):
            return cut, set()
        return min(began for _, began in jobs) + 1, {
            path for path, notes in self.writers.items()
            if any(note[1:3] in jobs for note in notes)}

    def files(self, cut: int) -> tuple[set[str], dict[str, Sequence[int]]]:
        """Returns the doubtful files at a cut, and the first and last step of finished ones."""
        doubtful, steps = set(), {}
        for path in self.writers:
            if not (last := self._last_write(path, cut)):
                continue
            if not self._is_over(save := last[1:3], cut):
                doubtful.add(path)
            elif save not in self._doubted:
                steps[path] = self._saves[save][last.rank].steps
        return doubtful, steps
