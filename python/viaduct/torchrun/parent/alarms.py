"""Shows in the live line what endangers the run's result. It lives in the parent of rank 0."""
from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Any

from ...common.native.link import Link

NAN, UNCOPIED = "program/nan", "program/uncopied"       # coordinator/program.c
NONE = "-"      # a notice must have a text
NAN_NOTICE = "weights_not_finite"


def _since(step: int) -> str:
    return f"weights NaN since step {step} or earlier"      # not every step has a check


def _way_back(step: int) -> str:
    return (f"The last save without NaN is that of step {step}: stop the run, and resume with "
            f"`--from {step}`" if step else "No earlier save is known to be without NaN")


class Alarms:
    def __init__(self, link: Link) -> None:
        self._link, self._lock = link, threading.Lock()
        self._raised = {NAN: (0, ""), UNCOPIED: (0, "")}
        self._ranks: set[int] = set()   # whose weights have NaN
        self._uncopied = self._backlog = ""

    def _set(self, kind: str, step: int, text: str) -> None:
        self._raised[kind] = step, text
        self._link.notice(kind, step, text or NONE)

    def repeat(self) -> None:
        """Repeats the alarms. A new coordinator has none; an old one may have another start's."""
        with self._lock:
            for kind, (step, text) in self._raised.items():
                self._set(kind, step, text)

    def begin(self, label: Mapping[str, Any], path: str) -> None:
        """Raises an alarm if the save with this label and path, which is resumed, has NaN."""
        if path and "nan_step" in label:
            self._raised[NAN] = label["nan_step"], _since(label["nan_step"])
            self._link.notice(NAN_NOTICE, label["step"], (
                f"the program starts from {path}, whose weights have NaN. "
                f"{_way_back(label['finite_step'])}"))
        self.repeat()

    def note_uncopied(self, cause: str) -> None:
        with self._lock:
            self._uncopied = cause and f"saves get no copy: {cause.partition('. If')[0]}"
            self._set(UNCOPIED, 0, self._uncopied or self._backlog)

    def note_backlog(self, text: str) -> None:
        with self._lock:
            self._backlog = text
            self._set(UNCOPIED, 0, self._uncopied or self._backlog)

    def note_weights(self, rank: int, step: int, has_nan: bool) -> None:
        with self._lock:
            (self._ranks.add if has_nan else self._ranks.discard)(rank)
            since, text = self._raised[NAN]
            if has_nan and (not text or step < since):
                self._set(NAN, step, _since(step))
            if has_nan and not text:
                self._link.notice(NAN_NOTICE, step, (
                    f"the weights of rank {rank} have NaN after step {step}, so the training has "
                    "diverged. That may have begun a few steps earlier, because not every step "
                    "has a check. Viaduct keeps the last copy without NaN, and `viaduct ckpt ls` "
                    "marks the later ones. Stop the run, and resume with `--from` and the step "
                    "of that copy"))
            if not self._ranks:
                self._set(NAN, 0, "")
