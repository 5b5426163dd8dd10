"""Exchanges batches of changes with the other sites, and keeps the ledger to which they lead."""
from __future__ import annotations

import collections
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Callable

from ..contents.catalog import FOLDER, keys_of
from ..contents.staging import News
from ..contents.supply import Supply
from ..exchange.journal import BATCHES, CONTENTS, Journal
from ..files import entries, ledger
from ..files.entries import Key, Listing
from ..files.ledger import Batch, History, Ledger

KEY = b"folder-batches"
SAVES_KEPT = 4
JOURNAL_PUTS_MIN = 10_000   # then the journal gets the ledger in place of its batches


class Replica:
    """Sends this site's batches, and receives those of the others.

    At a site that keeps a disk, the keeper applies the batches. Other sites do so at once.
    """

    def __init__(self, supply: Supply, journal: Journal, base: Listing) -> None:
        self._supply, self._journal, self.site = supply, journal, supply.sites.own
        count = len(supply.sites.names)
        self.ledger, self.history = Ledger(base, count), History(Ledger(base, count))
        self.received, self.changed = [0] * count, threading.Condition()
        self._inboxes: list[collections.deque[tuple[float, Batch]]] = [
            collections.deque() for _ in range(count)]
        self._writing, self._written_puts = threading.Lock(), 0
        self._lost: set[Key] = set()
        self.save_moments: list[int] = []       # the last few, of all sites
        self.job_moments: list[int] = []        # the same for the beginnings of jobs
        supply.catalog.need(keys_of(base.values()), FOLDER, 1)
        journal.replace(BATCHES, [self.ledger.dump()])
        journal.append(CONTENTS, [(key, pieces) for key in keys_of(base.values())
                                  if len(pieces := supply.catalog.pieces(key)) > 1])
        supply.stager.announce = self._announce
        supply.wires.listen(KEY, {"batch": self._receive})

    def _announce(self, news: News) -> None:
        with self._writing:
            self._journal.append(CONTENTS, news)
            self._lost.update(key for key, pieces in news if not pieces)
        self._supply.transfer.announce(news)

    def take_lost(self) -> set[Key]:
        """Returns the own contents that have not reached the pool, since the last call."""
        with self._writing:
            lost, self._lost = self._lost, set()
        return lost

    def publish(self, batch: Batch, lent: Sequence[tuple[int, int]]) -> None:
        """Sends and applies an own batch. lent: the inodes of new entries, and the disk's."""
        with self._writing:
            if lent:    # also of a log, which may get the name of state
                self._journal.append(CONTENTS, lent)
            if (state := batch.state()).puts:
                self._journal.append(BATCHES, [ledger.encode(state)[0]])
                self._written_puts += len(state.puts)
            self.history.add(state)
        value, data = ledger.encode(batch)
        self._supply.wires.send(self._supply.sites.others, KEY, "batch", value, data=data)
        self._hold(batch)
        self.received[self.site] = batch.number
        self.apply(batch)

    def _hold(self, batch: Batch) -> None:
        self._supply.catalog.need(keys_of(put.entry for put in batch.puts), FOLDER, 1)
        if entries.saves({put.path: put.entry for put in batch.puts if put.is_state}):
            self.save_moments = sorted({*self.save_moments, batch.moment})[-SAVES_KEPT:]

    def _receive(self, _peer: int, value: object, data: bytes = b"") -> None:
        batch = ledger.decode(value, data, len(self.received))
        self._hold(batch)
        for content in batch.small:
            self._supply.catalog.add([content], len(content))
        self.history.add(batch.state())
        with self.changed:
            self._inboxes[batch.site].append((time.monotonic(), batch._replace(small=[])))
            if self._journal.start.disks[self.site] != self.site:
                for each in self.due(lambda *_: True):
                    self.apply(each)
            self.received[batch.site] = batch.number
            self.changed.notify_all()

    def await_batches(self, clock: Sequence[int]) -> None:
        self._supply.wires.wait(self.changed, lambda: ledger.covers(self.received, clock))

    def waiting(self) -> list[tuple[float, Batch]]:
        """Returns the batches that are not applied yet, with the times of their arrival."""
        with self.changed:
            return [each for inbox in self._inboxes for each in inbox]

    def due(self, is_due: Callable[[float, Batch], bool]) -> Iterator[Batch]:
        """Gives batches in the order of cause and effect. The caller applies each."""
        while True:
            with self.changed:
                inbox = next((each for each in self._inboxes if each and is_due(*each[0])
                              and each[0][1].follows(self.ledger.clock)), None)
                if not inbox:
                    return
                batch = inbox.popleft()[1]
            yield batch

    def apply(self, batch: Batch) -> None:
        self._supply.catalog.need(keys_of(self.ledger.apply(batch)), FOLDER, -1)

    def uncopied_of_others(self) -> set[str]:
        """Returns the files that other sites have written since the last cut."""
        last = {put.path: put.entry for site, batches in enumerate(self.history.later)
                if site != self.site for batch in list(batches) for put in batch.puts}
        return {path for path, entry in last.items() if entry.has_bytes}

    def shorten_journal(self) -> None:
        """Replaces the old batches of a long journal with the ledger to which they lead.

        Only the thread that advances the history may call it.
        """
        if self._written_puts > max(JOURNAL_PUTS_MIN, len(self.ledger.claims)):
            with self._writing:
                self._written_puts = 0
                self._journal.replace(BATCHES, [self.history.ledger.dump(), *(
                    ledger.encode(batch)[0] for batch in self.history.later[self.site])])
