"""A rank's samples and losses, on their way into the commit records and the report."""
from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any


@dataclass
class Tally:
    """Each list has samples, the sum of losses, and the weight of that sum."""

    open: list[float] = field(default_factory=lambda: [0, 0.0, 0.0])
    sealed: list[float] = field(default_factory=lambda: [0, 0.0, 0.0])     # but not yet told
    taken: int = 0      # samples that no exchange between the sites has counted yet

    def add_samples(self, count: int) -> None:
        """Of one batch."""
        self.open[0] += count
        self.taken += count

    def add_loss(self, total: float, weight: float) -> None:
        """Of one batch or step."""
        self.open[1] += total
        self.open[2] += weight

    def seal(self) -> None:
        """The steps so far will be committed by the next exchange."""
        self.sealed = [a + b for a, b in zip(self.sealed, self.open)]
        self.open = [0, 0.0, 0.0]

    def tell(self) -> dict[str, Any]:
        """For a note. Each sealed step is told once."""
        (samples, total, weight), self.sealed = self.sealed, [0, 0.0, 0.0]
        return {"samples": samples, "loss": [total, weight] if weight else None}
