"""Decides which callers stay inside the site, with the same result on all ranks. Pure.

A call crosses until all members of its group have voted for the same word in one call. So ranks
with other versions or other callers never agree. A result counts from the next sum of gradients
on, because calls that belong together, such as a size and its data, must take the same route.
"""
from __future__ import annotations

from ...group.observers import Vote

OPEN_MAX = 64   # votes for one word; a later one could only repeat their result


class Ballots:
    """Holds the open votes and the agreed words of one group."""

    def __init__(self) -> None:
        self._agreed: set[str] = set()
        self._open: dict[str, tuple[int, list[Vote]]] = {}      # after how many sums

    def is_agreed(self, word: str, sums: int) -> bool:
        if word in self._open and self._open[word][0] < sums:
            for vote in self._open.pop(word)[1]:
                vote.settle()
                if vote.is_unanimous:
                    self._agreed.add(word)
        return word in self._agreed

    def vote(self, word: str, sums: int) -> Vote | None:
        """Returns the vote for a call whose word is not agreed."""
        _, votes = self._open.setdefault(word, (sums, []))
        if len(votes) == OPEN_MAX:
            return None
        votes.append(Vote(word))
        return votes[-1]


class Streaks:
    """Counts in how many steps in a row something has happened."""

    def __init__(self) -> None:
        self._newest: dict[object, tuple[int, int]] = {}

    def note(self, what: object, step: int) -> int:
        before, count = self._newest.get(what, (step, 1))
        count = count if before == step else count + 1 if before == step - 1 else 1
        self._newest[what] = step, count
        return count
