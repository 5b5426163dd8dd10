"""The samples that a rank has yet to add to the run's count. Pure."""
from __future__ import annotations


class SampleCount:
    """A batch counts once it is trained or skipped, but not if the script ends on it."""

    def __init__(self, taken: int = 0, carried: int = 0) -> None:
        self.taken = taken      # no exchange between the sites has counted them yet
        self.carried = carried  # from behind an earlier end; the next step trains them
        self._passed = 0        # the part of `taken` whose pass has ended
        self._unused = 0        # since the newest average, seal or end of a pass
        self._unused_told = 0   # the part of those that a merge has counted

    def add(self, samples: int) -> None:
        self.taken += samples
        self._unused += samples

    def note_used(self) -> None:
        """The batches so far were trained or skipped."""
        self._unused = self._unused_told = 0

    def end_pass(self) -> None:
        """A loader has given its last batch. The script may have skipped that one."""
        self._passed = self.taken
        self.note_used()

    def tell(self) -> tuple[int, int]:
        """Taken and carried samples, each once. Only the first can decide a site's weight."""
        told = self.taken, self.carried
        self.taken = self.carried = self._passed = 0
        self._unused_told = self._unused
        return told

    def take_back_unused(self) -> None:
        """Before the last seal. The last note subtracts what merges have counted too early."""
        self._passed -= self._unused_told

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
