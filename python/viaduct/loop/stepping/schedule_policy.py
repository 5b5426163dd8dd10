"""Where a schedule must stand, so that it ends with the samples. Pure.

A place is a number of epochs, with a fraction by samples.

Before the loop, every length is that of the whole spec, so all sites and restarts make the same
schedule. To wait for all sites instead would defeat a hub, whose sites come from a queue.

An epoch with a fixed number of steps would omit the samples of an absent site. Larger batches at
the remaining sites may not fit their GPUs. A resume does not keep the first start's lengths,
because a script that halves its ranks often doubles its accumulation.
"""
from __future__ import annotations

import dataclasses
import math
from collections.abc import Collection, Sequence

STEADY_STEPS = 2    # a schedule that moves in so many steps in a row moves in each
ROUNDING = 1e-6


@dataclasses.dataclass
class Track:
    """What the run knows of one schedule. The fields are a stored format."""

    made: int           # steps of the schedule at the newest boundary
    due: float          # those that it should have made at `place`
    place: float
    mark: int           # a checksum of its sizes
    resized: bool = False       # its steps so far count in other sizes
    streak: int = 0
    calls: int = 1      # in one step of the run
    total: int = 0      # it spans the loop with so many steps; 0: it is not known to
    per_epoch: float = 0.0      # 0: it does not follow the samples

    @property
    def is_decided(self) -> bool:
        return bool(self.per_epoch) or self.streak >= STEADY_STEPS

    def size(self, sizes: Collection[int], end: int, epochs: float, epoch_steps: Sequence[float],
             by_length: bool) -> None:
        """After a step in which it has moved.

        end: its last step, or 0. epoch_steps: what the script may have planned with, most likely
        first. by_length: the script has asked for the length of the data.
        """
        for steps in epoch_steps:
            # Scripts round in each epoch or once, and up or down.
            most = epochs * self.calls * math.ceil(steps - ROUNDING)
            least = max(most - epochs * self.calls, most / 2)
            fits = [size for size in sizes if 0.98 * least <= size <= 1.02 * most + 1]
            if fits:
                self.total = end if end in fits else min(fits, key=lambda s: (abs(s - most), s))
                self.per_epoch = self.total / epochs
                return
        per_epoch = epoch_steps[0] * self.calls
        fits_data = 0.5 <= end / (epochs * per_epoch) <= 1.1 or end % math.ceil(per_epoch) == 0
        by_length |= any(abs(size - per_epoch) < self.calls for size in sizes)
        if self.streak >= STEADY_STEPS and by_length and fits_data:
            self.per_epoch = per_epoch

    def advance(self, made: int, place: float, epochs: float) -> int:
        """The steps that the schedule must have made, when the script calls it at `place`."""
        place, before = min(place, epochs), self.due
        if place <= self.place:     # a further call in one step, or samples are dealt again
            return made
        if self.total:
            self.due += (self.total - self.due) * (place - self.place) / (epochs - self.place)
        else:       # it may have rested, or the last epoch was cut short
            self.due += (place - max(self.place, math.ceil(place) - 1)) * self.per_epoch
        self.place = place
        # At about the planned pace, rounding shall not make it stutter.
        keeps_pace = (abs(self.due - before - self.calls) < 0.2 * self.calls
                      and abs(self.due - made - self.calls) < 1 - ROUNDING)
        target = made + self.calls if keeps_pace else math.floor(self.due + ROUNDING)
        if self.total:      # no step trains with the rate behind the end
            target = min(target, self.total - (place < epochs))
        return max(target, made)


def is_far(made: float, end: float, off_plan: bool = True) -> bool:
    """A script that has all its sites does what it would under torchrun, so it gets more room."""
    return abs(made - end) > (max(0.1 * end, 2) if off_plan else max(0.2 * end, 10))
