"""Which reader takes which samples of a pass. A pure core: no data, no PyTorch, no I/O.

A pass is a queue of units (samples, or the batches of a batch sampler). Unit j goes to reader
j mod W, as with DistributedSampler. When the readers change, the units that were used are cut out
of the queue, and the rest is dealt in the same way. A cut is one number per reader, so the state
does not grow with the data.
"""
from __future__ import annotations

import zlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Callable

from ..errors import DataError
from .records import LoaderNote, Notes, PassNote

Json = Any
OPEN = "open"       # the script is in this pass
OWED = "owed"       # the script has ended the pass, but a lost reader's units are still to come
ENDED = "ended"
LEFT = "left"       # by a break
SAME_DATA = ("Give all ranks of all sites the whole data set, in the same order and with the same "
             "seed. The loader gives each rank its share.")


def batch_count(units: int, readers: int, batch: int, drop_last: bool) -> int:
    """The batches of each reader. None is empty, so some units may be left out."""
    least, more = divmod(units, readers)
    if drop_last:
        return least // batch
    return min(least, -(-(least + bool(more)) // batch))


def units_before(index: int, batches: int, units: int, batch: int, smallest: int = 1) -> int:
    """Where batch `index` begins among a reader's `units`. The last batch borrows from the one
    before it to get `smallest` units."""
    if index and index == batches - 1:
        return min(index * batch, units - smallest)
    return min(index * batch, units)


def uncut(index: int, used: Sequence[int]) -> int:
    """The place of a unit before reader r's first used[r] units were cut out."""
    levels = sorted(set(used))
    for level, above in zip(levels, levels[1:]):
        behind = [reader for reader, count in enumerate(used) if count <= level]
        row, column = divmod(index, len(behind))
        if row < above - level:
            return (level + row) * len(used) + behind[column]
        index -= (above - level) * len(behind)
    return levels[-1] * len(used) + index


@dataclass
class Deal:
    """One pass. Readers that take their batches in step have equal deals."""

    number: int
    readers: list[str]
    batch: int
    drop_last: bool
    even: bool                  # DistributedSampler's drop_last: equally many units per reader
    done: list[int]             # per reader: batches since the last cut that a commit counted
    ahead: int = 0              # batches since the last commit
    cuts: list[list[int]] = field(default_factory=list)
    status: str = OPEN
    size: int | None = None  # units; a stream tells near its end
    order: Json = None          # a checksum of the order
    probe: Json = None          # of a stream: places and checksum of some recent rows

    def left(self) -> int | None:
        """The units of the queue behind the last cut."""
        return None if self.size is None else self.size - sum(map(sum, self.cuts))

    def batches(self) -> int | None:
        left, count = self.left(), len(self.readers)
        if left is None:
            return None
        return batch_count(left - left % count * self.even, count, self.batch, self.drop_last)

    def has(self, index: int) -> bool:
        """False if batch `index` is known to lie behind the end."""
        batches = self.batches()
        return batches is None or index < batches

    def before(self, index: int, reader: int) -> int:
        left, batches = self.left(), self.batches()
        if left is None or batches is None:
            return index * self.batch
        units, more = divmod(left, len(self.readers))
        units += reader < more and not self.even
        # Batch norm refuses a batch of one, so a lost site shall not cause one.
        smallest = 2 if self.cuts and self.batch > 3 else 1
        return units_before(min(index, batches), batches, units, self.batch, smallest)

    def place(self, index: int) -> int:
        """Where a unit of the queue stands in the order of the pass. It rises with `index`."""
        for used in reversed(self.cuts):
            index = uncut(index, used)
        return index

    def places(self, index: int, reader: int) -> list[int]:
        rows = range(self.before(index, reader), self.before(index + 1, reader))
        return [self.place(row * len(self.readers) + reader) for row in rows]

    def taken(self, reader: str) -> int:
        return self.done[self.readers.index(reader)] + self.ahead

    def mark(self) -> int:
        return zlib.crc32(repr((self.readers, self.batch, self.cuts)).encode())

    def cut(self, batches: Sequence[int], readers: Sequence[str], batch: int) -> None:
        """Deals all but each reader's first `batches` to `readers`."""
        used = [self.before(count, reader) for reader, count in enumerate(batches)]
        if any(used):
            self.cuts = [*self.cuts, used]
        self.readers, self.batch = list(readers), batch
        self.done, self.ahead = [0] * len(readers), 0

    def unused(self, batches: Sequence[int], dealt: int) -> list[int]:
        """The places that the script asked for and did not get, if the readers took `batches` of
        the first `dealt` ones."""
        count = len(self.readers)
        found = [place for reader, first in enumerate(batches) for index in range(first, dealt)
                 for place in self.places(index, reader)]
        if not (self.has(dealt) or self.drop_last or self.even):
            given = sum(self.before(dealt, reader) for reader in range(count))
            found += map(self.place, range(given, self.left() or 0))
        return found

    def copy(self) -> dict[str, Json]:
        return {**vars(self), "readers": list(self.readers), "done": list(self.done)}


class Dealer:
    """The passes of one loader that are open or not yet counted, and the ledger of the others."""

    def __init__(self, reader: str, readers: Sequence[str], batch: int, drop_last: bool = False,
                 even: bool = False,
                 weigh: Callable[[int, list[int]], int] = lambda _, places: len(places)) -> None:
        """weigh(pass, places): the samples in these units."""
        self.reader, self.readers = reader, list(readers)
        self._batch, self._drop_last, self._even, self._weigh = batch, drop_last, even, weigh
        self.deals: list[Deal] = []
        self.number = -1        # of the newest pass
        self._trains = False    # a commit came in the middle of a pass; not so in validation
        self._counts = {"passes": 0, "missing": 0, "duplicated": 0}

    @property
    def is_open(self) -> bool:
        return bool(self.deals) and self.deals[-1].status == OPEN

    def begin(self) -> None:
        self.close()
        self.number += 1
        self.deals.append(Deal(self.number, list(self.readers), self._batch, self._drop_last,
                               self._even, [0] * len(self.readers)))

    def close(self) -> None:
        if self.is_open:
            deal = self.deals[-1]
            deal.status = LEFT if deal.has(deal.taken(self.reader)) else ENDED

    def current(self) -> Deal | None:
        """The deal of the next batch. None: the open pass has no more."""
        for deal in self.deals:
            if deal.status in (OPEN, OWED) and deal.has(deal.taken(self.reader)):
                return deal
        return None

    def take(self, deal: Deal) -> None:
        deal.ahead += 1
        if deal.status == OWED and not deal.has(deal.taken(self.reader)):
            deal.status = ENDED

    def remaining(self) -> int | None:
        """The batches that the open pass will still give, if that is known."""
        total = 0
        for deal in self.deals:
            if deal.status in (OPEN, OWED):
                batches = deal.batches()
                if batches is None:
                    return None
                total += batches - deal.taken(self.reader)
        return total

    def note(self) -> LoaderNote:
        return {"pass": self.number, "deals": [
            {"pass": deal.number, "mark": deal.mark(), "size": deal.size, "order": deal.order,
             "probe": deal.probe, "over": deal.status in (ENDED, LEFT),
             "batches": [deal.taken(self.reader) - deal.ahead, deal.taken(self.reader)]}
            for deal in self.deals]}

    def commit(self, notes: Notes) -> None:
        """Counts the batches in the notes. Those of a reader without a note are dealt again."""
        self._commit(notes, deals_again=True)

    def confirm(self, notes: Notes, _: object) -> None:
        """Counts notes that the readers have gone on from. It deals nothing again, because a cut
        would count their newer batches before any commit has them."""
        self._commit(notes, deals_again=False)

    def _commit(self, notes: Notes, deals_again: bool) -> None:
        for deal in list(self.deals):
            entries = {name: entry for name, note in notes.items() for entry in note["deals"]
                       if entry["pass"] == deal.number}
            self._count(deal, entries)
            over = [name for name, entry in entries.items() if entry["over"]]
            idle = [name for name, note in notes.items() if note["pass"] < deal.number]
            if over and idle:
                raise DataError(
                    f"reader {over[0]} went through a pass that reader {idle[0]} has not begun. "
                    "Each rank gets only its share, so all ranks must iterate over the loader. "
                    "For work on one rank, use a plain DataLoader.")
            if deal.status == OPEN and any(deal.done):
                self._trains = True
            if any(name not in notes for name in deal.readers):
                if deals_again:
                    self._deal_again(deal, list(notes), deal.readers)
            elif len(over) == len(notes):
                self._retire(deal, deal.done)

    def _count(self, deal: Deal, entries: Mapping[str, PassNote]) -> None:
        taken, mark = deal.taken(self.reader), deal.mark()
        for name, entry in entries.items():
            if entry["size"] is not None and deal.size is None:
                deal.size = entry["size"]
            if entry["size"] not in (None, deal.size):
                raise DataError(f"the data have length {entry['size']} at reader {name}, but "
                                f"{deal.size} at reader {self.reader}. {SAME_DATA}")
            if None not in (entry["order"], deal.order) and entry["order"] != deal.order:
                raise DataError(f"readers {name} and {self.reader} have different orders in pass "
                                f"{deal.number}. {SAME_DATA}")
            if entry["mark"] != mark:
                raise DataError(f"readers {name} and {self.reader} disagree on the samples that "
                                f"remain in pass {deal.number}. Take equally many batches on all "
                                "ranks.")
            reader, (first, end) = deal.readers.index(name), entry["batches"]
            gap = deal.before(first, reader) - deal.before(deal.done[reader], reader)
            self._counts["missing" if gap > 0 else "duplicated"] += abs(gap)
            deal.done[reader] = end
        deal.ahead = taken - deal.done[deal.readers.index(self.reader)]

    def regroup(self, readers: Sequence[str], lost: Collection[str] = ()) -> None:
        """Readers that stay keep the batches that they hold, unless they are `lost`. Those of
        others are dealt again."""
        self.readers = list(readers)
        for deal in list(self.deals):
            if deal.readers != self.readers or lost:
                self._deal_again(deal, [name for name in readers if name not in lost], readers)

    def _deal_again(self, deal: Deal, staying: Sequence[str], readers: Sequence[str]) -> None:
        batches = [count + deal.ahead * (name in staying)
                   for name, count in zip(deal.readers, deal.done)]
        owed = deal.status == ENDED and self._trains and deal.has(min(batches))
        if deal.status in (ENDED, LEFT) and not owed:
            self._retire(deal, batches)
            return
        deal.cut(batches, readers, self._batch)
        if deal.status != OPEN:
            deal.status = OWED if deal.has(0) else ENDED

    def _missing(self, deal: Deal, batches: Sequence[int]) -> int:
        dealt = max(batches) if deal.status == LEFT else deal.batches() or 0
        places = deal.unused(batches, dealt)
        return self._weigh(deal.number, places) if places else 0

    def _retire(self, deal: Deal, batches: Sequence[int]) -> None:
        self._counts["missing"] += self._missing(deal, batches)
        self._counts["passes"] += deal.status == ENDED
        self.deals.remove(deal)

    @property
    def missing(self) -> int:
        return self._counts["missing"]

    def ledger(self) -> dict[str, int]:
        """As if the run ended now."""
        counts = dict(self._counts)
        for deal in self.deals:
            if deal.status == OWED or not deal.has(min(deal.done)):
                counts["passes"] += 1
                counts["missing"] += self._missing(deal, deal.done)
        return counts

    def state(self) -> Json:
        return {"readers": list(self.readers), "number": self.number, "trains": self._trains,
                "counts": dict(self._counts), "deals": [deal.copy() for deal in self.deals]}

    def load(self, state: Json) -> None:
        self.readers, self.number = list(state["readers"]), state["number"]
        self._trains, self._counts = state["trains"], dict(state["counts"])
        self.deals = [Deal(**Deal(**deal).copy()) for deal in state["deals"]]
        for deal in list(self.deals):
            if deal.batch != self._batch:       # a resume with another batch size
                self._deal_again(deal, deal.readers, deal.readers)
