"""Which site takes which places of which source. A pure core, equal at all readers.

A source is an endless queue: its first epoch, then its second, and so on. A place is a number in
that queue. So a site keeps the book of a source that it may not read, and can pass it on.
"""
from __future__ import annotations

import collections
import copy
import zlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field

from ...common.settings import DataSource
from ..errors import SourceError
from . import source_quotas
from .records import LoaderNote, Notes
from .sampler import Json

Places = list[tuple[str, range]]        # by source


def site_of(reader: str) -> str:
    return reader.rpartition("/")[0]


@dataclass
class Queue:
    """Of one source."""

    next: int = 0
    returned: list[list[int]] = field(default_factory=list)     # first, end; dealt before `next`
    counted: dict[str, int] = field(default_factory=dict)       # samples, by site
    batches_without: int = 0
    identity: Json = None       # length and hash, as its first reader told them
    # An epoch and its first place. All places before that are counted.
    start: list[int] = field(default_factory=lambda: [0, 0])

    def take(self, count: int) -> list[list[int]]:
        spans = []
        while count and self.returned:
            first, end = self.returned.pop(0)
            spans.append([first, min(end, first + count)])
            if first + count < end:
                self.returned.insert(0, [first + count, end])
            count -= spans[-1][1] - first
        self.next += count
        return spans + [[self.next - count, self.next]] * bool(count)


class Mixer:
    """The book of run.sources. An epoch of the loader is only a number of batches."""

    missing = 0     # no end of an epoch leaves out a sample

    def __init__(self, sources: Sequence[DataSource], reader: str, readers: Sequence[str],
                 batch: int, epoch_batches: int | None) -> None:
        self.sources, self.reader = sources, reader
        self._batch, self.epoch_batches = batch, epoch_batches
        self._set_readers(readers)
        self.queues = {source.name: Queue() for source in sources}
        self._held: list[list[Json]] = []       # site, source, first, end; in no commit yet
        self.number, self.is_open = -1, False
        self.taken = self._epoch_from = self._committed = 0     # batches
        self.edition = 0                        # rises when the coming batches change
        self.identities: dict[str, Json] = {}   # this reader's own
        self.starts: dict[str, list[int]] = {}
        # Batches on which a run has ended: index, site, samples by source, and whether for good.
        self._untrained: list[list[Json]] = []
        self._committed_parts: dict[str, tuple[source_quotas.Part, int]] = {}

    def _set_readers(self, readers: Sequence[str]) -> None:
        self.readers = list(readers)
        self._ranks = collections.Counter(map(site_of, readers))

    @property
    def parts(self) -> dict[str, source_quotas.Part]:
        return source_quotas.parts(self.sources, list(self._ranks.items()))

    def _parts_of(self, sites: Collection[str]) -> dict[str, tuple[source_quotas.Part, int]]:
        """With their ranks."""
        return {site: (part, self._ranks[site]) for site, part in self.parts.items()
                if site in sites}

    def absent(self, sites: Collection[str] = ()) -> list[DataSource]:
        """The sources that none of these sites may read; by default, of the present ones."""
        return [each for each in self.sources if not any(map(each.permits, sites or self._ranks))]

    def begin(self) -> None:
        self.number, self.is_open, self._epoch_from = self.number + 1, True, self.taken

    def close(self) -> None:
        self.is_open = False

    def remaining(self) -> int | None:
        if self.epoch_batches is None:
            return None
        return max(self._epoch_from + self.epoch_batches - self.taken, 0)

    def take(self) -> Places:
        """Deals one batch to every reader, and returns this one's."""
        own_site, _, rank = self.reader.rpartition("/")
        own, skip = [], int(rank)
        for site, part in self.parts.items():
            ranks = self._ranks[site]
            counts = source_quotas.counts(part.mix, ranks * self._batch, self.taken)
            for name, count in counts.items():
                for first, end in self.queues[name].take(count):
                    self._held.append([site, name, first, end])
                    if site == own_site:
                        own.append((name, range(first + skip, end, ranks)))
                        skip = (first + skip - end) % ranks
        self.taken += 1
        self._untrained = [each for each in self._untrained if each[3]]
        return own

    def forget(self) -> None:
        """For a copy that only looks ahead."""
        self._held = []

    def note(self) -> LoaderNote:
        return {"dealt": zlib.crc32(repr((self.taken, self._held)).encode()),
                "identities": self.identities, "starts": dict(self.starts)}

    def mark(self) -> Json:
        """What a commit of the present notes will count."""
        return [len(self._held), self.taken]

    def commit(self, notes: Notes) -> None:
        """The places of a site without a note are dealt again."""
        self.confirm(notes, self.mark())
        self._give_back(set(map(site_of, notes)))

    def confirm(self, notes: Notes, mark: Json) -> None:
        """Counts notes that the readers may have gone on from."""
        sites, (spans, taken) = set(map(site_of, notes)), mark
        for source in self.absent(sites):
            self.queues[source.name].batches_without += taken - self._committed
        self._committed, self._committed_parts = taken, self._parts_of(sites)
        for reader, note in notes.items():
            if note["dealt"] != notes[self.reader]["dealt"]:
                raise SourceError(f"readers {reader} and {self.reader} have taken different "
                                  "batches of run.sources. Take equally many on all ranks.")
            self._identify(reader, note["identities"])
        for site, name, first, end in self._held[:spans]:
            if site in sites:
                counted = self.queues[name].counted
                counted[site] = counted.get(site, 0) + end - first
        self._held = [held for i, held in enumerate(self._held)
                      if i >= spans or held[0] not in sites]
        for name, queue in self.queues.items():
            lowest = min([queue.next, *(first for first, _ in self._open(name))])
            told = [queue.start, *filter(None, (n["starts"].get(name) for n in notes.values()))]
            if len(set(map(tuple, told))) > len({epoch for epoch, _ in told}):
                raise SourceError(f"the stream of source '{name}' ends after another number of "
                                  "rows at some readers. Give all permitted sites the same data, "
                                  "or make the data of each site a source of its own.")
            queue.start = max(at for at in told if at[1] <= lowest)

    def _open(self, name: str) -> list[list[int]]:
        """Places that were dealt, and are not counted."""
        return self.queues[name].returned + [held[2:] for held in self._held if held[1] == name]

    def _identify(self, reader: str, identities: Mapping[str, list[object]]) -> None:
        for name, own in identities.items():
            known = self.queues[name].identity = self.queues[name].identity or own
            if own != known:
                how = (f"{own[0]} samples instead of {known[0]}" if own[0] != known[0]
                       else "other samples, or another order")
                raise SourceError(f"reader {reader} has another source '{name}' than its first "
                                  f"reader had: {how}. Give all permitted sites the same data, and "
                                  "make the data of each site a source of its own if they differ. "
                                  "A resume can add data as a new source.")

    def regroup(self, readers: Sequence[str], lost: Collection[str] = ()) -> None:
        """Sites that stay keep the batches that they hold, unless their readers are `lost`."""
        self._set_readers(readers)
        self._give_back(set(self._ranks) - set(map(site_of, lost)))
        self.edition += 1

    def _give_back(self, staying: Collection[str]) -> None:
        for site, name, first, end in self._held:
            if site not in staying:
                self.queues[name].returned = sorted([*self.queues[name].returned, [first, end]])
                self.edition += 1
        self._held = [held for held in self._held if held[0] in staying]
        self._untrained = [each for each in self._untrained
                           if each[1] in staying or each[0] < self._committed]

    def _epochs(self, name: str) -> int:
        """Those that are over."""
        queue = self.queues[name]
        length = queue.identity and queue.identity[0]
        lowest = min([queue.next, *(first for first, _ in self._open(name))])
        return int(lowest // length) if length else queue.start[0]

    def ledger(self) -> dict[str, int]:
        """Each place that was dealt must be counted, held, or in its queue again."""
        gaps = [queue.next - sum(queue.counted.values())
                - sum(end - first for first, end in self._open(name))
                for name, queue in self.queues.items()]
        return {"passes": min(self._epochs(source.name) for source in self.sources),
                "missing": sum(max(gap, 0) for gap in gaps),
                "duplicated": sum(max(-gap, 0) for gap in gaps)}

    def leave_out(self, batches: int, for_good: bool) -> None:
        """Notes that the newest batches were not trained."""
        for index in range(self.taken - batches, self.taken):
            parts = self._committed_parts if index < self._committed else {}
            for site, (part, ranks) in (parts or self._parts_of(self._ranks)).items():
                counts = source_quotas.counts(part.mix, ranks * self._batch, index)
                self._untrained.append([index, site, dict(counts), for_good])

    def _trained(self, name: str) -> dict[str, int]:
        """By site. A merge commits all batches, also one on which the script has left its loop."""
        counted = dict(self.queues[name].counted)
        for index, site, counts, _ in self._untrained:
            if index < self._committed and site in counted:
                counted[site] -= counts.get(name, 0)
        return counted

    def summary(self) -> list[Json]:
        """For the report."""
        total = sum(source.share for source in self.sources)
        dropped = [DataSource(name, 0.0) for name in self.queues
                   if all(source.name != name for source in self.sources)]
        return [{"name": source.name, "share": source.share / total,
                 "samples": sum(sites.values()), "sites": sites,
                 "epochs": self._epochs(source.name), "batches_without": queue.batches_without}
                for source in (*self.sources, *dropped)
                for queue, sites in [(self.queues[source.name], self._trained(source.name))]]

    def state(self) -> Json:
        return {"readers": list(self.readers), "number": self.number, "open": self.is_open,
                "taken": self.taken, "epoch_from": self._epoch_from, "committed": self._committed,
                "held": [list(held) for held in self._held], "untrained": list(self._untrained),
                "queues": {name: asdict(queue) for name, queue in self.queues.items()}}

    def with_own_sources(self, state: Json) -> Json:
        """For a resume. A source that it drops keeps its place and its counts."""
        new = {each.name: asdict(Queue()) for each in self.sources}
        return {**state, "queues": {**new, **state["queues"]}}

    def load(self, state: Json) -> None:
        if any(source.name not in state["queues"] for source in self.sources):
            raise SourceError(f"the run began with the sources {', '.join(state['queues'])}, and "
                              "only a resume can add one.")
        state = copy.deepcopy(state)
        self._set_readers(state["readers"])
        self.number, self.is_open, self.taken = state["number"], state["open"], state["taken"]
        self._epoch_from, self._held = state["epoch_from"], state["held"]
        self._committed, self._untrained = state["committed"], state.get("untrained", [])
        self.queues = {name: Queue(**queue) for name, queue in state["queues"].items()}
        self.edition += 1
        self._identify(self.reader, {name: own for name, own in self.identities.items()
                                     if self.queues[name].identity})
