"""Learns which files are logs from how they are written. Logs neither make a save nor spoil one."""
from __future__ import annotations

from collections.abc import Iterable

from ..exchange.journal import Journal
from ..files import names
from . import tails


def _is_state(path: str) -> bool:
    """Returns whether a change of this file alone shows that the program has saved."""
    is_note = path.endswith((".json", ".txt")) and not (
        names.holds_state(path) or names.is_resumed(path))
    return not (names.is_description(path) or names.is_pulse(path) or is_note)


class Roles:
    def __init__(self, journal: Journal, saved: Iterable[str]) -> None:
        """Begins with the journal's logs. saved: the files of the saves from before this start."""
        self._journal, self._has_state = journal, any(map(_is_state, saved))
        self.logs = journal.logs()
        self.changed: set[str] = set()      # files that are no logs, since the last step
        self._open: set[str] = set()        # at the last step
        self._alone: dict[str, int] = {}    # the step at which it last changed without a save
        self._beating: set[str] = set()     # that has happened twice between two saves
        self._saved_step = 0

    def is_log(self, path: str) -> bool:
        return path in self.logs or names.is_log(path)

    def add(self, paths: Iterable[str]) -> None:
        if new := [path for path in paths if not (self.is_log(path) or names.is_given_state(path))]:
            self.logs.update(new)
            self._journal.add_logs(new)

    def at_step(self, step: int, opened: set[str]) -> None:
        changed, self.changed = self.changed - self.logs, set()
        self.add([*filter(self._is_open_text, opened & self._open), *self._reports(changed, step)])
        self._open = opened

    def _is_open_text(self, path: str) -> bool:
        head = tails.read(self._journal.root / path, 0, tails.TEXT_BYTES)
        return not names.holds_state(path) and b"\0" not in head and (
            bool(head) or path.endswith((".txt", ".json")))

    def _reports(self, changed: set[str], step: int) -> set[str]:
        """Finds files that are rewritten between the saves."""
        is_save = any(map(_is_state, changed))
        self._has_state = self._has_state or (is_save and step > 0)
        self._saved_step = step if is_save else self._saved_step
        # At another site, such a file may be all that its ranks add to a save.
        again, has_rank_0 = set(), 0 in self._journal.start.ranks
        for path in () if is_save else changed:
            if path in self._alone and names.is_description(path) and has_rank_0:
                again.add(path)
            elif self._alone.get(path, -1) >= (self._saved_step + 1 if has_rank_0 else step - 1):
                self._beating.add(path)
            self._alone[path] = step
        if self._has_state:     # else the progress may be all that the program saves
            again, self._beating = again | self._beating, set()
        return again
