"""Decides which programs run side by side, and on which machine. It starts nothing itself."""
from __future__ import annotations

from dataclasses import dataclass
from itertools import takewhile

from costs import Cost

# Programs that only wait still need memory, and all of them work at some moment.
PROGRAMS_PER_CORE = 3
EXTRA_CORES = 1


@dataclass(eq=False)
class Entry:
    program: str
    cost: Cost
    alone: bool = False
    seed: str = ""      # if it is not the run's


def split(entries: list[Entry], count: int) -> list[list[Entry]]:
    """Deals the programs into parts of about equal cost, whatever their order is."""
    parts: list[list[Entry]] = [[] for _ in range(count)]
    loads_s = [0.0] * count
    for entry in sorted(entries, key=lambda entry: (-entry.cost.core_s, entry.program)):
        lightest = loads_s.index(min(loads_s))
        parts[lightest].append(entry)
        loads_s[lightest] += entry.cost.core_s
    return parts


class Pool:
    def __init__(self, entries: list[Entry], cores: float, keeps_order: bool = False) -> None:
        """Unless it keeps their order, long programs begin first."""
        self.cores = cores
        self.waiting = list(entries) if keeps_order else sorted(
            entries, key=lambda entry: (entry.alone, -entry.cost.wall_s))
        self.running: list[Entry] = []

    def take(self) -> Entry | None:
        """The first program that may begin now."""
        if not self.running:
            return self._begin(self.waiting[0]) if self.waiting else None
        if self.running[0].alone or len(self.running) >= PROGRAMS_PER_CORE * self.cores:
            return None
        free = self.cores - sum(entry.cost.cores for entry in self.running) + 1e-9
        for entry in self._sharing():
            # Cores come free one at a time, so a program that waited for more would begin last.
            if min(entry.cost.cores, 1) <= free:
                return self._begin(entry)
        return None

    def take_extra(self) -> Entry | None:
        """For a core that is idle although the costs fill the pool: the shortest program."""
        if (not self.running or self.running[0].alone
                or len(self.running) >= PROGRAMS_PER_CORE * self.cores):
            return None
        free = self.cores + EXTRA_CORES - sum(entry.cost.cores for entry in self.running) + 1e-9
        fitting = [entry for entry in self._sharing() if entry.cost.cores <= free]
        return self._begin(min(fitting, key=lambda entry: entry.cost.wall_s)) if fitting else None

    def release(self, entry: Entry) -> None:
        self.running.remove(entry)

    def _sharing(self) -> list[Entry]:
        """None passes a program that must be alone, or the pool would never empty for it."""
        return list(takewhile(lambda entry: not entry.alone, self.waiting))

    def _begin(self, entry: Entry) -> Entry:
        self.waiting.remove(entry)
        self.running.append(entry)
        return entry
