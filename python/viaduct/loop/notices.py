"""What a rank tells the user through the run. Nothing here is collective."""
from __future__ import annotations

import warnings

from ..common import timing
from ..common.native.link import Link
from .progress import Progress


class Notices:
    """`link` is None outside a run. rank: in the site."""

    def __init__(self, link: Link | None, rank: int, progress: Progress) -> None:
        self._link, self._rank, self._progress = link, rank, progress
        self.words: dict[str, str] = {}     # of a framework, for those of a script's own loop
        self.expected_steps: int | None = None
        self._boundary: tuple[int, timing.Times] | None = None     # the newest, with its step

    def reworded(self, text: str) -> str:
        for own, other in self.words.items():
            text = text.replace(own, other)
        return text

    def tell(self, kind: str, text: str, step: int | None = None) -> None:
        """For the terminal and the report. step: if it is not the present one."""
        text = self.reworded(text)
        if self._link:
            self._link.notice(kind, self._progress.step if step is None else step, text)
        elif self._rank == 0:
            warnings.warn(text, stacklevel=2)

    def expect(self, steps: int) -> None:
        """Tells the terminal how long the run will be."""
        self.expected_steps = steps
        if self._link:
            self._link.value("viaduct.steps", steps, self._progress.step)

    def tell_times(self) -> None:
        """After each boundary: where the time since the one before has gone."""
        step, before = self._progress.step, self._boundary
        self._boundary = step, timing.read()
        if self._link and before and before[0] == step - 1:
            self._link.times(step, self._boundary[1].since(before[1]))

    def reads_source(self, name: str) -> None:
        """For the audit log."""
        if self._link and self._rank == 0:
            self._link.notice("same/read", 0, name)
