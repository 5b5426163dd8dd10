"""Records which libraries a program imports until its first step, for its spare process."""
from __future__ import annotations

import os
import sys
from typing import NamedTuple


class Record(NamedTuple):
    """The imports of one start, in the order in which they began."""

    modules: list[tuple[str, int]]      # the name, and an index into `environments`
    environments: list[dict[str, str]]  # what os.environ held at those moments


class Recorder:
    """Sees each search for a module, and finds none."""

    def __init__(self) -> None:
        self._searched: dict[str, int] = {}
        self._environments: list[dict[str, str]] = []
        # os.environ.copy() decodes each variable, which is too slow for thousands of modules.
        self._variables: dict[bytes, bytes] = getattr(os.environb, "_data", {})
        self._copy: dict[bytes, bytes] | None = None
        sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if self._variables != self._copy:
            self._copy = copy = self._variables.copy()
            self._environments.append({os.fsdecode(key): os.fsdecode(value)
                                       for key, value in copy.items()})
        self._searched.pop(name, None)      # an earlier search only asked whether it exists
        self._searched[name] = len(self._environments) - 1

    def end(self) -> Record:
        sys.meta_path = [finder for finder in sys.meta_path if finder is not self]
        return Record([each for each in list(self._searched.items()) if each[0] in sys.modules],
                      self._environments)
