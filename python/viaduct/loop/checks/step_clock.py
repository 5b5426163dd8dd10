"""Times the same updates of the weights in a run and under plain torchrun, for `viaduct rehearse`.

It waits for the GPU only before the first and the last of them, and records no value.

Traces and a seal in each step cost time. So a further run of one site without them measures the
time of a step. It may miss the seals that come by time.
"""
from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

import torch

from ...common import timing
from ...common.tensors import devices

WARM_STEPS_MAX = 10     # the first steps compile, pin memory, and all have a seal


class StepClock:
    """Writes RANK.sites or RANK.torchrun. A step may have several updates, or none."""

    def __init__(self, path: Path, steps: int) -> None:
        self._path, self._marks = path, list[tuple[int, int, timing.Times]]()
        self._due = [min(steps // 3, WARM_STEPS_MAX) + 1, steps]
        # Under torchrun, no adapter counts a framework's steps.
        self._by_update, self._updates = path.suffix == ".torchrun", 0
        if self._by_update:
            self._due = json.loads(path.with_suffix(".sites").read_text())["updates"]

    def update(self, step: int, weights: Iterable[torch.Tensor]) -> bool:
        """Before each one. Returns whether the measurement is over."""
        self._updates += 1
        if self._due and (self._updates if self._by_update else step) >= self._due[0]:
            del self._due[0]
            for device in filter(devices.is_gpu, {each.device for each in weights}):
                devices.module_of(device).synchronize(device)
            self._marks.append((self._updates, step, timing.read()))
            if not self._due:
                updates, (first, last), (began, ended) = zip(*self._marks)
                self._path.write_text(json.dumps(
                    {"updates": updates, "steps": last - first, "seconds": ended.since(began)}))
        return not self._due
