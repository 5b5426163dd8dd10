"""Which reader takes which samples of a pass. A pure core: no data, no PyTorch, no I/O.

A pass is a queue of units (samples, or the batches of a batch sampler). Unit j goes to reader
j mod W, as with DistributedSampler. When the readers change, the units that were used are cut out
of the queue, and the rest is dealt in the same way. A cut is one number per reader, so the state
does not grow with the data.

If sites take unequal portions, a reader has several columns of the queue instead of one, and a cut
has one number per column. A deal then counts everybody's progress in batches of its own reader.
"""
from __future__ import annotations

import functools
import zlib
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Callable

from ..errors import DataError
from . import portions
from .records import LoaderNote, Notes, PassNote

Json = Any
OPEN = "open"       # the script is in this pass
OWED = "owed"       # the script has ended the pass, but a lost reader's units are still to come
ENDED = "ended"
LEFT = "left"       # by a break
CUTS_MAX = 64       # each slows the look-up of a place, so equal sites then stay out of step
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


def _by_column(units: int, width: int) -> list[int]:
    return [(units + width - 1 - column) // width for column in range(width)]


@functools.lru_cache(maxsize=8)
def _unequal(left: int, shares: tuple[tuple[int, ...], ...], drops: bool) -> tuple[list[int], int]:
    """Each reader's units, and the turns."""
    units = portions.units_of(left, [share[0] for share in shares])
    return units, portions.turn_count(units, [share[1:] for share in shares], drops)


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
    # With unequal portions:
    shares: tuple[tuple[int, ...], ...] = ()    # per reader: columns, batch size, batches in a turn
    turn: int = 1               # this reader's batches in a turn
    # Where a cut has batches that no commit has counted: the reader, the cut, its first column,
    # and the counted units of its columns.
    unsure: list[Json] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.shares = tuple(map(tuple, self.shares))

    def share_out(self, found: portions.Portions, reader: str) -> None:
        """At the start, or right after a cut."""
        found = portions.among(found, self.readers)
        each = [found[portions.site_of(name)] for name in self.readers] if found else []
        own = portions.site_of(reader)
        # The others hear of a new batch size with the next commit. Until then the columns stay.
        self.shares = tuple(
            (width, self.batch if portions.site_of(name) == own else batch, count)
            for name, width, (batch, count) in zip(self.readers, portions.widths(each), each))
        self.turn = found.get(own, [0, 1])[1]

    def turn_of(self, reader: int) -> int:
        return self.shares[reader][2] if self.shares else 1

    def columns(self, reader: int) -> tuple[int, int, int]:
        """The first of a reader, their number, and that of all."""
        if not self.shares:
            return reader, 1, len(self.readers)
        widths = [share[0] for share in self.shares]
        return sum(widths[:reader]), widths[reader], sum(widths)

    def places_of(self, units: range, reader: int) -> list[int]:
        """Of some of a reader's own units."""
        first, width, row = self.columns(reader)
        return [self.place(unit // width * row + first + unit % width) for unit in units]

    def left(self) -> int | None:
        """The units of the queue behind the last cut."""
        return None if self.size is None else self.size - sum(map(sum, self.cuts))

    def batches(self) -> int | None:
        left, count = self.left(), len(self.readers)
        if left is None:
            return None
        if self.shares:
            return _unequal(left, self.shares, self.drop_last)[1] * self.turn
        return batch_count(left - left % count * self.even, count, self.batch, self.drop_last)

    def has(self, index: int) -> bool:
        """False if batch `index` is known to lie behind the end."""
        batches = self.batches()
        return batches is None or index < batches

    def before(self, index: int, reader: int) -> int:
        left, batches = self.left(), self.batches()
        if self.shares:
            portion, index = self.shares[reader][1:], index * self.turn_of(reader) // self.turn
            if left is None:
                return index * portion[0]
            owned, turns = _unequal(left, self.shares, self.drop_last)
            return portions.units_before(index, turns, owned[reader], portion)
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
        return self.places_of(rows, reader)

    def taken(self, reader: str) -> int:
        return self.done[self.readers.index(reader)] + self.ahead

    def mark(self) -> int:
        return zlib.crc32(repr((self.readers, self.shares or self.batch, self.cuts)).encode())

    def cut(self, batches: Sequence[int], readers: Sequence[str], batch: int) -> None:
        """Deals all but each reader's first `batches` to `readers`."""
        used = [self.before(count, reader) for reader, count in enumerate(batches)]
        for reader, name in enumerate(self.readers):
            if (counted := self.before(self.done[reader], reader)) < used[reader]:
                first, width, _ = self.columns(reader)
                self.unsure = [*self.unsure,
                               [name, len(self.cuts), first, _by_column(counted, width)]]
        self.cut_units(used, readers, batch)

    def take_back(self, staying: Collection[str]) -> list[int]:
        """Returns to the queue what other readers have left uncounted in the last cut. Later
        batches depend on that cut: if there are any, it returns the places that are lost."""
        lost: list[int] = []
        for _, index, first, counted in (each for each in self.unsure if each[0] not in staying):
            used = self.cuts[index]
            if index == len(self.cuts) - 1 and not (self.ahead or any(self.done)):
                self.cuts = [*self.cuts[:-1], used[:first] + counted + used[first + len(counted):]]
            else:
                earlier = replace(self, cuts=self.cuts[:index])
                lost += [earlier.place(row * len(used) + column)
                         for column, start in enumerate(counted, first)
                         for row in range(start, used[column])]
        self.unsure = [each for each in self.unsure if each[0] in staying]
        return lost

    def counted_units(self, batches: int, reader: int) -> list[int]:
        """The number of cuts, a reader's units in the last one, and those in `batches` since."""
        first, width, _ = self.columns(reader)
        return [len(self.cuts), sum(self.cuts[-1][first:first + width]) if self.cuts else 0,
                self.before(batches, reader)]

    def own_cut(self, reader: str) -> list[list[int]]:
        """Lists the columns of the last cut that hold a reader's open batches, with their units."""
        return [[column, self.cuts[index][column]] for name, index, first, counted in self.unsure
                if name == reader and index == len(self.cuts) - 1
                for column in range(first, first + len(counted))]

    def cut_units(self, used: list[int], readers: Sequence[str], batch: int) -> None:
        if self.shares:
            used = [count for units, (width, _, _) in zip(used, self.shares)
                    for count in _by_column(units, width)]
        self.shares, self.turn = (), 1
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
        fields = {**vars(self), "readers": list(self.readers), "done": list(self.done)}
        if not self.shares:
            del fields["shares"], fields["turn"]
        if not self.unsure:
            del fields["unsure"]
        return fields


def _is_out_of_step(deal: Deal, entries: Mapping[str, PassNote]) -> bool:
    """Whether the sites have made different numbers of turns."""
    if not deal.shares and len(deal.cuts) >= CUTS_MAX:
        return False
    return len({entries[name]["batches"][1] / deal.turn_of(reader)
                for reader, name in enumerate(deal.readers) if name in entries}) > 1


class Dealer:
    """The passes of one loader that are open or not yet counted, and the ledger of the others."""

    def __init__(self, reader: str, readers: Sequence[str], batch: int, drop_last: bool = False,
                 even: bool = False,
                 weigh: Callable[[int, list[int]], int] = lambda _, places: len(places)) -> None:
        """weigh(pass, places): the samples in these units."""
        self.reader, self.readers = reader, list(readers)
        self._batch, self._drop_last, self._even, self._weigh = batch, drop_last, even, weigh
        self.deals: list[Deal] = []
        self.portions: portions.Portions = {}
        self.step_batches = 0   # that the newest step took; 0: not known
        self.skips = False      # it has dropped or packed some, so they show no accumulation
        self.awaits_commit = False      # for new portions, or for the batches in a cut
        self.number = -1        # of the newest pass
        self._trains = False    # a commit came in the middle of a pass; not so in validation
        # A reader was lost after the open pass's last batch. A script that counts will not ask.
        self._has_grown = False
        self._counts = {"passes": 0, "missing": 0, "duplicated": 0}

    @property
    def is_open(self) -> bool:
        return bool(self.deals) and self.deals[-1].status == OPEN

    @property
    def owes_rest(self) -> bool:
        """The next pass gives what the script leaves of this one."""
        return self._has_grown and self._trains

    def begin(self) -> None:
        self.close()
        self.number += 1
        self.deals.append(Deal(self.number, list(self.readers), self._batch, self._drop_last,
                               self._even, [0] * len(self.readers)))
        self.deals[-1].share_out(self.portions, self.reader)

    def close(self) -> None:
        if self.is_open:
            deal, unread = self.deals[-1], OWED if self.owes_rest else LEFT
            deal.status = unread if deal.has(deal.taken(self.reader)) else ENDED
        self._has_grown = False

    def current(self) -> Deal | None:
        """The deal of the next batch. None: the open pass has no more."""
        for deal in self.deals:
            if deal.status in (OPEN, OWED) and deal.has(deal.taken(self.reader)):
                return deal
        return None

    def take(self, deal: Deal) -> None:
        deal.ahead += 1
        self._has_grown = False
        if deal.status == OWED and not deal.has(deal.taken(self.reader)):
            deal.status = ENDED

    def remaining(self) -> int | None:
        """The batches that the open pass will still give, if that is known."""
        return self._batches_in((OPEN, OWED))

    def owed(self) -> int:
        """The batches of lost readers with which a new pass would begin."""
        return self._batches_in((OPEN, OWED) if self.owes_rest else (OWED,)) or 0

    def _batches_in(self, statuses: Collection[str]) -> int | None:
        total = 0
        for deal in self.deals:
            if deal.status in statuses:
                batches = deal.batches()
                if batches is None:
                    return None
                total += batches - deal.taken(self.reader)
        return total

    def deals_with(self, batch: int) -> list[Deal]:
        """Copies the deals to come, as if this reader had another batch size. Right after a cut."""
        deals = [Deal(**{**deal.copy(), "batch": batch}) for deal in self.deals
                 if deal.status in (OPEN, OWED)]
        for deal in deals:
            deal.share_out(self.portions, self.reader)
        return deals

    def length(self, units: int) -> int:
        """The batches of a new pass."""
        deal = Deal(0, self.readers, self._batch, self._drop_last, self._even, [], size=units)
        deal.share_out(self.portions, self.reader)
        return deal.batches() or 0

    def fraction(self, units: int) -> float:
        """Of the newest pass that is taken; equal at all readers. units: if its size is unknown."""
        rest = 0.0
        for deal in self.deals:
            if deal.status in (OPEN, OWED) and self.reader in deal.readers:
                sized = deal if deal.size is not None else replace(deal, size=units)
                if (batches := sized.batches() or 0) > 0 and sized.size:
                    rest += (sized.left() or 0) * (batches - deal.taken(self.reader)) / (
                        batches * sized.size)
        return min(max(1 - rest, 0.0), 1.0)

    def note(self) -> LoaderNote:
        count = 0 if self.skips and not self.portions else self.step_batches
        return {"pass": self.number, "portion": [self._batch, count], "deals": [
            {"pass": deal.number, "mark": deal.mark(), "size": deal.size, "order": deal.order,
             "probe": deal.probe, "over": deal.status in (ENDED, LEFT),
             "units": deal.counted_units(deal.taken(self.reader), deal.readers.index(self.reader)),
             "cut": deal.own_cut(self.reader),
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
        found, counted = portions.told(notes, self.portions)
        changed, self.awaits_commit = found != portions.among(self.portions, notes), False
        for deal in list(self.deals):
            entries = {name: entry for name, note in notes.items() for entry in note["deals"]
                       if entry["pass"] == deal.number}
            deal.unsure = [each for each in deal.unsure if each[0] not in notes]
            # Unequal readers finish what an earlier pass owes them at different steps.
            ends_alike = len({entry["over"] for entry in entries.values()}) == 1 or all(
                note["pass"] > deal.number for note in notes.values())
            if len(entries) == len(notes) and ends_alike and (
                    changed or (counted and _is_out_of_step(deal, entries))):
                if not deals_again:
                    self.awaits_commit = True
                    return
                self._deal_by_portions(deal, entries, found)
                continue
            if changed and not ends_alike and len({e["mark"] for e in entries.values()}) > 1:
                raise DataError(
                    f"the sites have ended pass {deal.number} in different steps, because their "
                    "own batch sizes first showed so near its end. Resume --from an earlier "
                    "checkpoint, or let the new site join in the next epoch.")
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
        if changed:
            self.portions = found

    def _deal_by_portions(self, deal: Deal, entries: Mapping[str, PassNote],
                          found: portions.Portions) -> None:
        """Each reader has taken from its own columns, at a pace that only it knew."""
        self._compare(deal, entries)
        self._take_back(deal, entries)
        units = [entries[name]["units"] if name in entries else deal.counted_units(done, reader)
                 for reader, (name, done) in enumerate(zip(deal.readers, deal.done))]
        # A reader that resumed with another batch size has made a cut by itself.
        common = min(cuts for cuts, _, _ in units)
        deal.cuts = deal.cuts[:common]
        if common and all(cuts == common and not since for cuts, _, since in units):
            # A resume made that cut while each site took the others' batches for its own size.
            told = {column: count for entry in entries.values()
                    for column, count in entry["cut"]}
            deal.cuts[-1] = [told.get(*each) for each in enumerate(deal.cuts[-1])]
        deal.cut_units([since + last * (cuts > common) for cuts, last, since in units],
                       list(entries), self._batch)
        deal.share_out(found, self.reader)
        self._trains |= deal.status == OPEN
        if deal.status in (ENDED, OWED):
            deal.status = OWED if self._trains and deal.has(0) else ENDED
        if deal.status in (ENDED, LEFT):
            self._retire(deal, deal.done)

    def _compare(self, deal: Deal, entries: Mapping[str, PassNote]) -> None:
        for name, entry in entries.items():
            if entry["size"] is not None and deal.size is None:
                deal.size = entry["size"]
            if entry["size"] not in (None, deal.size):
                raise DataError(f"the data have length {entry['size']} at reader {name}, but "
                                f"{deal.size} at reader {self.reader}. {SAME_DATA}")
            if None not in (entry["order"], deal.order) and entry["order"] != deal.order:
                raise DataError(f"readers {name} and {self.reader} have different orders in pass "
                                f"{deal.number}. {SAME_DATA}")

    def _count(self, deal: Deal, entries: Mapping[str, PassNote]) -> None:
        self._compare(deal, entries)
        taken, mark = deal.taken(self.reader), deal.mark()
        for name, entry in entries.items():
            if entry["mark"] != mark:
                raise DataError(f"readers {name} and {self.reader} disagree on the samples that "
                                f"remain in pass {deal.number}. Take equally many batches on all "
                                "ranks.")
            reader = deal.readers.index(name)
            first, end = (each * deal.turn // deal.turn_of(reader) for each in entry["batches"])
            gap = deal.before(first, reader) - deal.before(deal.done[reader], reader)
            self._counts["missing" if gap > 0 else "duplicated"] += abs(gap)
            deal.done[reader] = end
        deal.ahead = taken - deal.done[deal.readers.index(self.reader)]

    def regroup(self, readers: Sequence[str], lost: Collection[str] = ()) -> None:
        """Readers that stay keep the batches that they hold, unless they are `lost`. Those of
        others are dealt again."""
        self.readers, self.portions = list(readers), portions.among(self.portions, readers)
        for deal in list(self.deals):
            if deal.readers != self.readers or lost:
                self._deal_again(deal, [name for name in readers if name not in lost], readers)
                if deal.unsure and len(set(map(portions.site_of, readers))) > 1:
                    self.awaits_commit = True       # before a batch makes take_back() too late

    def _take_back(self, deal: Deal, staying: Collection[str]) -> None:
        if places := deal.take_back(staying):
            self._counts["missing"] += self._weigh(deal.number, places)

    def _deal_again(self, deal: Deal, staying: Sequence[str], readers: Sequence[str]) -> None:
        self._take_back(deal, staying)
        batches = [count + deal.ahead * (name in staying)
                   for name, count in zip(deal.readers, deal.done)]
        sure = batches if list(readers) == deal.readers else deal.done
        owed = deal.status == ENDED and self._trains and deal.has(min(sure))
        if deal.status in (ENDED, LEFT) and not owed:
            self._retire(deal, batches)
            return
        if deal.status == OPEN and deal.has(min(batches)) and not deal.has(max(batches)):
            self._has_grown = True
        deal.cut(batches, readers, self._batch)
        deal.share_out(self.portions, self.reader)
        if deal.status != OPEN:
            deal.status = OWED if deal.has(0) else ENDED

    def cut_taken(self, deal: Deal) -> None:
        """Before a resume changes the size of a pass, on which its last batches depend."""
        self._deal_again(deal, deal.readers, deal.readers)

    def count_mixed_up(self, samples: int) -> None:
        """They come twice in a pass, in place of others."""
        self._counts["missing"] += samples
        self._counts["duplicated"] += samples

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
        """Without those that others have replaced, which have a notice of their own."""
        return max(self._counts["missing"] - self._counts["duplicated"], 0)

    def ledger(self) -> dict[str, int]:
        """As if the run ended now."""
        counts = dict(self._counts)
        for deal in self.deals:
            # No commit follows batches that the script has skipped at the end of its last pass.
            done = [count + deal.ahead * (deal.status == ENDED) for count in deal.done]
            if deal.status == OWED or not deal.has(min(done)):
                counts["passes"] += 1
                counts["missing"] += self._missing(deal, done)
        return counts

    def state(self) -> Json:
        return {"readers": list(self.readers), "number": self.number, "trains": self._trains,
                "counts": dict(self._counts), "deals": [deal.copy() for deal in self.deals],
                "portions": dict(self.portions), "portion": [self._batch, self.step_batches],
                "awaits_commit": self.awaits_commit, "skips": self.skips, "grown": self._has_grown}

    def load(self, state: Json) -> None:
        self.readers, self.number = list(state["readers"]), state["number"]
        self._trains, self._counts = state["trains"], dict(state["counts"])
        self.deals = [Deal(**Deal(**deal).copy()) for deal in state["deals"]]
        self.portions = dict(state.get("portions", {}))
        self.step_batches = state.get("portion", (0, 0))[1]
        self.awaits_commit = state.get("awaits_commit", False)
        self.skips, self._has_grown = state.get("skips", False), state.get("grown", False)
        for deal in list(self.deals):
            if deal.shares and self.reader in deal.readers:     # it may be another site's state
                _, deal.batch, turn = deal.shares[deal.readers.index(self.reader)]
                deal.ahead, *deal.done = (n * turn // deal.turn for n in (deal.ahead, *deal.done))
                self.step_batches, deal.turn = self.step_batches * (turn == deal.turn), turn
            if deal.batch != self._batch:       # a resume with another batch size
                self._deal_again(deal, deal.readers, deal.readers)
