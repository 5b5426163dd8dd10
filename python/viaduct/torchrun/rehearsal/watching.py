"""Shows how far the ranks of a leg are, and waits for their halt. No torch."""
from __future__ import annotations

import time
from pathlib import Path
from typing import Any, Callable

from ... import console
from ...common.rehearsal.files import read_json, write_json
from ...common.rehearsal.starts import Over
from . import files

LOOK_S = 0.05
UNEVEN_S = 60.0     # a rank with fewer steps than the others never comes to the halt


class Start:
    """One start of all ranks."""

    def __init__(self, folder: Path, ranks: int, stall_s: float, halt: int = 0) -> None:
        self.folder, self._stall_s = folder, stall_s
        self.progress: list[dict[str, Any]] = [{}] * ranks
        self._began_s = self._moved_s = time.monotonic()
        self._shown = ""
        folder.mkdir()
        if halt:
            self.halt_after(halt)

    @property
    def step(self) -> int:
        return int(max(each.get("step", 0) for each in self.progress))

    def halt_after(self, step: int) -> None:
        write_json(self.folder / files.HALT, step)

    def look(self) -> None:
        time.sleep(LOOK_S)
        progress = [read_json(self.folder / files.PROGRESS.format(rank), {})
                    for rank in range(len(self.progress))]
        now_s = time.monotonic()
        if progress != self.progress:
            self.progress, self._moved_s = progress, now_s
        if now_s - self._moved_s > self._stall_s:
            raise Over(f"it made no step for {self._stall_s:.0f} s; more --steps allow more time")
        text = (f"  step {self.step}" if self.step else "  the program starts") + (
            f", {now_s - self._began_s:.0f} s")
        if text != self._shown:
            self._shown = text
            console.show_progress(text)

    def await_halt(self, check: Callable[[], None]) -> None:
        """Waits until the ranks stand still. check: raises Over."""
        while True:
            self.look()
            halted = [each["step"] for each in self.progress if each.get("has_halted")]
            # A rank that passed the step before the order waits in its next collective instead.
            if halted and (all(each.get("step", 0) >= min(halted) for each in self.progress)
                           or time.monotonic() - self._moved_s > UNEVEN_S):
                return
            check()
