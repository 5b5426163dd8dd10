"""Time limits that do not run while a rank of the world waits for a file. No torch."""
from __future__ import annotations

import math
import time
from typing import Callable

from ..observers import OBSERVERS

TIMED_ROUNDS = 8    # the merges of several models cut a round into short and long parts


class LocalSteps:
    """Counts the steps in which this rank has not waited for other sites.

    A program's timeout allows for one step of a slower site. That site may now be so many behind.
    """

    def __init__(self) -> None:
        self.made = self._merged = 0
        self._began_s = 0.0     # of this round
        self._rounds: list[tuple[float, int]] = []      # the seconds and steps of the newest

    def count(self) -> None:
        if not self.made:
            self._began_s = time.monotonic()
        self.made += 1

    def note_merge(self, made: int) -> None:
        """Notes that all sites have got as far as this rank was when `made` had that value."""
        if made > self._merged:
            now_s = time.monotonic()
            self._rounds = [(now_s - self._began_s, made - self._merged),
                            *self._rounds][:TIMED_ROUNDS]
            self._merged, self._began_s = made, now_s

    def lag_s(self, limit_s: float) -> float:
        """Returns how long a rank that saves now may have to wait for the slowest site.

        A round has lasted for that site's steps and for the transfer of its change. This allows
        for half that speed. Before the first merge, a step may take the program's timeout.
        """
        steps = self.made - self._merged
        return max((2 * seconds * max(steps / count, 1) for seconds, count in self._rounds),
                   default=limit_s * steps)

    def since(self, made: int) -> int:
        """Returns the steps since `made` had that value, or since a later merge."""
        return self.made - max(made, self._merged)


local_steps = LocalSteps()


class Limit:
    """Expires `limit_s` after its creation, or after the last wait for a file if that is later.

    None never expires, and 0 has expired. ignores: the observers whose excuses do not count.
    """

    def __init__(self, limit_s: float | None, ignores: tuple[type, ...] = ()) -> None:
        self.limit_s = math.inf if limit_s is None else limit_s
        self._begin_s, self._ignores = time.monotonic(), ignores

    def left_s(self) -> float:
        """Returns how long to wait before asking again, or 0 if the limit has expired."""
        now_s = time.monotonic()
        if 0 < self.limit_s <= now_s - self._begin_s:
            self._begin_s = max([self._begin_s, *(each.excused_until_s() for each in OBSERVERS
                                                  if not isinstance(each, self._ignores))])
        return max(self._begin_s + self.limit_s - now_s, 0)

    def wait(self, wait: Callable[[float | None], object]) -> bool:
        """Repeats a wait like that of threading.Event. False means that the limit has expired."""
        while True:
            left_s = self.left_s()
            if wait(None if left_s == math.inf else left_s):
                return True
            if left_s == 0:
                return False
