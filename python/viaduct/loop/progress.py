"""Counts the steps of the run. Pure."""
from __future__ import annotations


class Progress:
    """Equal on all ranks. With it, a boundary that is repeated does only what is left."""

    def __init__(self) -> None:
        self.step = 0
        self.epoch = 0      # of the newest step
        self.compared_step = -1
        self.saved_step = 0
        # No seal has these.
        self.averaged = False       # since the step began
        self.due = True             # a boundary must come before the next batch
        self.begun = False          # this process has passed a boundary

    def skip_to(self, step: int) -> None:
        """On the way to a seal, so that the script sees the numbers that it saw at first."""
        self.step = step

    def restore(self, *, step: int, epoch: int, compared_step: int, saved_step: int) -> None:
        self.step, self.epoch = step, epoch
        self.compared_step, self.saved_step = compared_step, saved_step

    def note_average(self, epoch: int) -> None:
        self.averaged, self.epoch = True, epoch

    def count_step(self) -> None:
        self.averaged, self.due = False, True
        self.step += 1

    def require_boundary(self) -> None:
        self.due = True

    def note_boundary(self) -> None:
        self.begun, self.due = True, False

    def note_compared(self) -> None:
        self.compared_step = self.step

    def note_saved(self, step: int) -> None:
        self.saved_step = step
