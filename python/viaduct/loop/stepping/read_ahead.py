"""Finds batches that a wrapper of the script holds between two steps. Pure.

Such a wrapper takes more batches before its first backward pass than in any later step.

The seal keeps the indices of these batches, because a checkpoint must not contain samples. A loop
that skips its first batch looks the same. So batches count only if they come through a function
that has returned before run.average().
"""
from __future__ import annotations

import dataclasses


@dataclasses.dataclass
class ReadAhead:
    """Of the loader that the steps train on. The fields are a stored format."""

    held: int = 0       # batches
    # Batches of a step, and those of them before its first backward pass:
    first: list[int] | None = None      # of the wrapper's first step
    usual: list[int] | None = None      # of the steps since
    varies: bool = False        # so the first step shows nothing
    restarted: bool = False     # the wrapper began inside a pass, and got no batch again
    plain: bool = False         # an earlier pass held none, so a longer first step has skipped some

    def begin(self, restarted: bool) -> None:
        """The script has made a new wrapper, if it has any."""
        self.plain |= self.began_as_usual
        self.first, self.usual, self.restarted = None, None, restarted

    def run_empty(self) -> None:
        """Notes that the wrapper ends with its pass, so the next wrapper's first step counts."""
        if self.usual is None:
            self.first = None

    @property
    def began_as_usual(self) -> bool:
        """Tells whether the first step took the same batches as the second."""
        return self.usual is not None and self.first == self.usual

    @property
    def surplus(self) -> int | None:
        """The batches that the first step took beyond a usual step. None: not known yet."""
        if self.varies:
            return 0
        if self.first is None or self.usual is None:
            return None
        more = self.first[1] - self.usual[1]
        return more if 0 < more <= self.first[0] - self.usual[0] else 0

    def step(self, batches: int, early: int, wrapped: bool) -> int:
        """Notes the batches of a step, and returns how many a restart has lost.

        wrapped: a function that has returned took them. Else the loop may have skipped one.
        """
        taken = [batches, early]
        if self.first is None:
            self.first = taken
        elif self.usual is None and not self.varies:
            self.usual = taken
            more = self.surplus or 0
            self.held = more * (wrapped and not self.plain)
            return more * self.restarted
        elif taken != self.usual:
            self.held, self.varies = 0, True
        return 0
