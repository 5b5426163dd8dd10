"""Finds a restarted program that trains without its save, and would overwrite it. No torch.

The evidence is that the program has saved enough bytes for its weights, and has read none of them
by the end of a warm-up. A program that dies before its first save may have written smaller files,
or its best weights.
"""
from __future__ import annotations

import contextlib
import json
import os
import re
from collections import Counter
from collections.abc import Callable, Collection
from pathlib import Path

from ..files import entries, names
from ..files.entries import Listing
from .opens import Opens
from .strays import Saved, present_path

NOTICE = "not_resumed"
ELSEWHERE = "saved-elsewhere"       # in the site's state: rank 0's newest save outside the folder
FIRST_WEIGHTS = "first-weights"     # there too: the checksum of the weights before any training
RESULTS = (".npy", ".parquet", ".arrow", ".txt", ".json")   # one array or table is no model
BEST = re.compile(r"(?<![a-z])best", re.IGNORECASE)
WARM_UP_STEPS_MAX = 200

Watch = Callable[[Collection[str], Callable[[Path, str], None]], None]


def note_elsewhere(home: Path, file: Saved | None) -> None:
    """Records the program's save outside the folder. None: it saves in the folder after all."""
    with contextlib.suppress(OSError):      # a full disk is named at the next copy
        if file:
            (home / ELSEWHERE).write_text(json.dumps([str(file.path), list(file.status)]))
        else:
            (home / ELSEWHERE).unlink()


def _elsewhere(home: Path) -> tuple[Path, int] | None:
    """Returns the path and the size of that save, if it is still there."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        path, status = json.loads((home / ELSEWHERE).read_text())
        if found := present_path(Saved(Path(path), os.stat_result(status), frozenset(), 0)):
            return found, found.stat().st_size
    return None


def warm_up_steps(first_save_step: int) -> int:
    """Returns how many steps a program may make before it loads its save.

    A program that starts from the beginning needs more steps than that to overwrite the save.
    """
    return min(max(first_save_step - 1, 0) // 2, WARM_UP_STEPS_MAX)


def _is_result(path: str) -> bool:
    """Returns whether a program need not resume from this file."""
    is_named = names.is_given_state(path) or names.is_resumed(path)
    return not is_named and (path.endswith(RESULTS) or bool(BEST.search(path)))


class Unread:
    """Watches the saves at the node of rank 0, from before the program starts."""

    def __init__(self, root: Path, copy: Listing, home: Path, watch: Watch,
                 first_save_step: int = 0) -> None:
        """Watches a copy's saves. watch: as Keeper.watch, which also knows files on their way."""
        saves = {path: entry for path, entry in entries.saves(copy).items()
                 if os.path.lexists(root / path)}
        bytes_by_step: Counter[int] = Counter()
        for path, entry in saves.items():
            if not _is_result(path):
                bytes_by_step[entry.step] += entry.size_bytes
        self._root, self._size_bytes = root, max(bytes_by_step.values(), default=0)
        self._elsewhere, self._first_weights = _elsewhere(home), home / FIRST_WEIGHTS
        self._has_compared = False
        self.largest = max(saves, key=lambda path: saves[path].size_bytes, default="")
        self._warm_up_steps = 0 if self._elsewhere else warm_up_steps(first_save_step)
        self._opens = Opens(len(saves) + 1)
        watch(saves, self._opens.add)
        if self._elsewhere:
            self._opens.add(self._elsewhere[0], str(self._elsewhere[0]))

    def has_opened(self) -> bool:
        return self._opens.has_seen()

    def has_first_weights(self, checksum: int) -> bool:
        """Returns whether a start with a save has the weights of the last start without one.

        That is no reason to stop: a correct program may resume at a new fold of a cross-validation.
        """
        if self._has_compared:      # a later command of a shell script trains other weights
            return False
        self._has_compared = True
        with contextlib.suppress(OSError):
            if checksum and self.largest:
                return self._first_weights.read_bytes() == b"%d" % checksum
            if checksum:
                self._first_weights.write_bytes(b"%d" % checksum)
        return False

    def may_warm_up(self, steps: int) -> bool:
        """Returns whether the program may make one more step, and still load its save."""
        return steps < self._warm_up_steps and not self.has_opened()

    def close(self, weight_count: int = 0) -> str:
        """Returns the text of the notice for a program that now steps so many weights, if any."""
        if self._opens.close():
            return ""
        if self._size_bytes >= max(weight_count, 1):
            return ("the program trains without having opened its save, so it starts from the "
                    "beginning, and would overwrite that save. Check that worker.resume_args "
                    'make it load the save; a shell script must pass them on with "$@"')
        if self._elsewhere and self._elsewhere[1] >= max(weight_count, 1):
            return (f"the program has saved {self._elsewhere[0]}, but trains from the beginning, "
                    f"because checkpoint.folder is {self._root}. Name the folder in which the "
                    "program saves, and resume with `--from` and the path of that save")
        return ""
