"""Copies finished saves while the program trains. A thread of each site's first parent."""
from __future__ import annotations

import threading
import time

from ...common.native.link import Link
from . import cuts, delivery, disk, entries, links, names
from .journal import Journal
from .shelf import Overwritten, Shelf
from .sites import Sites

POLL_S = 0.2
HOLD_POLLS = 5          # then ranks that wait at different steps try again
STARVED_S = 300.0
LINK_POLLS = 300


class Copier:
    def __init__(self, journal: Journal, shelf: Shelf, sites: Sites, link: Link) -> None:
        self._journal, self._shelf, self._sites, self._link = journal, shelf, sites, link
        self.ending = threading.Event()
        self._tried = -1    # a cut
        self._overwritten = ""
        self._polls = 0
        self._spans: list[list[cuts.Span]] = []     # by site, of the last poll
        self._checked_s = time.monotonic()
        self._was_behind = self._has_told = self._has_told_link = False
        self._began_ns = time.clock_gettime_ns(disk.CLOCK_OF_FILES)

    def run(self) -> None:
        """Until any site is ending."""
        while True:
            self.ending.wait(POLL_S)
            found, is_ending = self._poll()
            if is_ending or self._polls % LINK_POLLS == LINK_POLLS - 1:
                self._check_links()
            if is_ending:
                return
            if found and found[0] > self._tried:
                self._copy(found[0])
            self._polls += 1
            if self._overwritten and (self._polls % HOLD_POLLS == 0 or not self._journal.hold()):
                self._journal.renew_hold()
            if time.monotonic() - self._checked_s > STARVED_S and not self._has_told:
                self._check_starved()

    def _poll(self) -> tuple[list[int], bool]:
        journal = self._journal
        spans = [span for span in journal.spans() if span.last >= self._tried]
        told = self._sites.share([spans, sorted(journal.logs()), self.ending.is_set()])
        journal.add_logs(path for each in told for path in each[1])
        self._spans = [[cuts.Span(*span) for span in each[0]] for each in told]
        return cuts.cuts(self._spans, journal.start.disks), any(each[2] for each in told)

    def _copy(self, cut: int) -> None:
        self._tried, self._overwritten = cut, ""

        def staged() -> bool:
            """A second look may show that another site's part of this save came later."""
            self._journal.end_hold()
            found = self._poll()[0]
            is_forgotten = any(not spans or spans[0].first > cut for spans in self._spans)
            return cut in found or is_forgotten

        try:
            if self._shelf.copy_cut(self._journal, cut, staged):
                self._link.saved(self._shelf.step, False)
                self._was_behind = False
            self._journal.end_hold()
        except Overwritten as what:
            self._overwritten = f"the program overwrites {what} before it is copied"

    def _check_links(self) -> None:
        journal = self._journal
        if not self._has_told_link and (
                path := links.saved_outside(journal.root, journal.scan(), self._began_ns)):
            self._has_told_link = True
            self._link.notice("folder_not_copied", self._shelf.step, (
                f"{path} at site {self._sites.names[self._sites.own]} lies behind a link that "
                "leads out of checkpoint.folder, so it has no copy. Save into the folder itself, "
                "or name the link's target as checkpoint.folder"))

    def _check_starved(self) -> None:
        """Tells of a file that two checks in a row have found without a copy."""
        journal, copied = self._journal, self._shelf.step
        saves = entries.saves(delivery.current(journal, journal.base(), copied + 1))
        waiting = [path for path, entry in saves.items()
                   if entry.step > copied and not (copied and names.is_pulse(path))]
        if waiting and self._was_behind:
            reason = self._overwritten or journal.doubt() or (
                "the ranks of all sites have not begun a step after a finished save")
            self._link.notice("folder_not_copied", self._shelf.step, (
                f"{min(waiting)} at site {self._sites.names[self._sites.own]} has no copy after "
                f"{STARVED_S:.0f} s, so a restart would go back to step {self._shelf.step}: "
                f"{reason}"))
            self._has_told = True
        self._was_behind, self._checked_s = bool(waiting), time.monotonic()
