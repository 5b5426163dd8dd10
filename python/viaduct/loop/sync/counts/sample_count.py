"""The samples that a rank has yet to add to the run's count. Pure."""
from __future__ import annotations


class SampleCount:
    """A batch counts once it is trained or skipped, but not if the script ends on it."""

    def __init__(self, taken: int = 0, carried: int = 0, deferred: int = 0) -> None:
        self.taken = taken      # no exchange between the sites has counted them yet
        self.carried = carried  # from behind an earlier end; the next step trains them
        self._passed = 0        # the part of `taken` whose pass has ended
        self._unused = 0        # its part since the newest average, merge, seal or end of a pass
        self.unfinished = 0     # of an accumulation, which a merge or the end of a pass has counted
        # Not in `taken`, because they count only if a step follows:
        self.deferred = deferred    # from before the newest seal
        self.newly_deferred = 0

    def add(self, samples: int) -> None:
        self.taken += samples
        self._unused += samples

    def note_used(self) -> None:
        """The batches so far were trained or skipped."""
        self._unused = self.unfinished = 0

    def note_unfinished(self) -> None:
        """Notes that the unused batches have gradients, which no step may ever apply."""
        self.unfinished += self._unused
        self._passed += self._unused
        self._unused = 0

    def take_back(self, samples: int) -> None:
        """Makes the last note leave out samples, even if an exchange has counted them."""
        self._passed -= samples

    def defer_unused(self) -> None:
        """Where the training may be over, before a merge or a seal counts them."""
        self.taken -= self._unused
        self.newly_deferred += self._unused
        self._unused = 0

    def seal(self) -> int:
        """Returns how many samples since the last seal this one must leave out."""
        left_out, self.newly_deferred, self._unused = self.newly_deferred, 0, 0
        self.deferred += left_out
        self.unfinished = 0
        return left_out

    def take_deferred(self) -> int:
        """Returns those that seals have left out."""
        left_out = self.deferred
        self.taken += left_out + self.newly_deferred
        self.deferred = self.newly_deferred = 0
        return left_out

    def end_pass(self) -> None:
        """A loader has given its last batch. The script may have skipped that one."""
        self._passed, self._unused = self.taken, 0

    def tell(self) -> tuple[int, int]:
        """Taken and carried samples, each once. Only the first can decide a site's weight."""
        told = self.taken, self.carried
        self.taken = self.carried = self._passed = self._unused = 0
        return told

    def tell_last(self, sealed: int) -> tuple[int, int]:
        """What the last note adds, and how many of the sealed samples the last line leaves out."""
        passed, self._passed = self._passed, 0
        left_out = min(sealed, self.taken - passed)
        self.taken -= passed + left_out
        self.carried += left_out
        return passed, left_out

    def drop_untrained(self, samples: int) -> None:
        """After the last note: a longer run will not train these either."""
        self.carried = max(self.carried - samples, 0)
