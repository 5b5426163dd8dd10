"""Which reader reads which rows of a sharded stream. A pure core, equal at all readers.

Nobody knows the length of a shard in advance. Each reader reads ahead and reports how many rows it
has; the reports ride on the exchanges. If they do not promise the next batch at every reader, the
readers exchange reports at once, and those near their end get shards or rows from the others. When
all see their end, they even out the last rows, and the rule of sampler.py makes the last batches.

If sites take unequal portions, all of this counts in turns instead of batches.
"""
from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Callable

from ..errors import DataError
from . import portions
from .records import LoaderNote, Notes, ShardReport
from .sampler import Json, batch_count, units_before
from .spans import Span, balanced, divide, row_count, split_at, unknown_shards

RESERVE = 2     # batches that a reader must have to take one; the tail may need the other


@dataclass
class Share:
    """A reader's rows, as of its last report."""

    spans: list[Span] = field(default_factory=list)
    used: list[Span] = field(default_factory=list)      # taken, but in no commit yet
    skip: int = 0           # rows of `spans` that it has taken since
    loose: int = 0          # taken, in no commit yet, and in a pass that the script left
    have: int = 0           # rows of `spans` that are known to exist
    ended: bool = False     # and there are no more
    edition: int = 0        # rises when the reader's coming rows change
    reports: int = 0

    def replace(self, spans: list[Span]) -> None:
        self.spans, self.have, self.ended = spans, 0, False
        self.edition += 1

    def take_known(self, count: int) -> None:
        used, self.spans = split_at(self.spans, count)
        self.used, self.have = self.used + used, self.have - count
        self.reports += 1


def _spans(listed: Json) -> list[Span]:
    return [Span(*span) for span in listed]


def _listed(spans: Sequence[Span]) -> Json:
    return [list(span) for span in spans]


def report_of(spans: Sequence[Span], used: Sequence[Span], have: int, ended: bool) -> ShardReport:
    """`used`: since the last report. If `ended`, all spans have known ends."""
    return {"spans": _listed(spans), "used": _listed(used), "have": have, "ended": ended}


class Sharer:
    def __init__(self, reader: str, readers: Sequence[str], files: int, batch: int,
                 drop_last: bool, workers: int, report: Callable[[], ShardReport]) -> None:
        """report(): this reader's, see report_of."""
        self.reader, self._files, self._report = reader, files, report
        self._batch, self._drop_last, self._workers = batch, drop_last, workers
        self.shares = {name: Share() for name in readers}
        self.number, self.is_open = -1, False
        self._taken = 0             # batches in all
        self._tail: Json = None     # [next batch, batches, each reader's rows, batch size]
        self.portions: portions.Portions = {}
        self.step_batches = 0       # that the newest step took; 0: not known
        self._in_turn = 0           # this reader's batches
        self._trains = False        # a commit came in the middle of a pass
        self._has_grown = False     # as in Dealer
        self._counts = {"passes": 0, "missing": 0, "duplicated": 0}

    @property
    def readers(self) -> list[str]:
        return list(self.shares)

    @property
    def is_new(self) -> bool:
        """No reader has reported in the first pass."""
        return self.number == 0 and not any(share.have for share in self.shares.values())

    @property
    def missing(self) -> int:
        return self._counts["missing"]

    def portion(self, reader: str) -> list[int]:
        return self.portions.get(portions.site_of(reader)) or [self._batch, 1]

    def _reserve(self, reader: str) -> int:
        batch, count = self.portion(reader)
        return RESERVE * batch * count

    def begin(self) -> None:
        self.close()
        self.number += 1
        self.is_open = True
        count = len(self.shares)
        width = max(1, min(self._workers, self._files // count))
        whole = Span(self.number, width, 0, -(-self._files // width))
        for share, spans in zip(self.shares.values(), divide([whole], count)):
            share.replace(share.spans + spans)      # what a lost reader left comes first

    def close(self) -> None:
        if not self.is_open:
            return
        if self._has_grown and self._trains and self.remaining() != 0:
            self._counts["passes"] += 1     # the next one gives the rest
        else:
            self._counts = self.ledger()
            for share in self.shares.values():
                share.loose, share.skip = share.loose + share.skip, 0
                share.replace([])
        self.is_open, self._tail, self._in_turn, self._has_grown = False, None, 0, False

    def remaining(self) -> int | None:
        turn = self.portion(self.reader)[1]
        return (self._tail[1] - self._tail[0]) * turn - self._in_turn if self._tail else None

    def is_sure(self, after: int = 0) -> bool:
        """Whether all readers know, without an exchange, if a batch follows `after` more turns."""
        return bool(self._tail or self._in_turn) or all(
            share.have - share.skip >= self._reserve(name) * (RESERVE + after) // RESERVE
            for name, share in self.shares.items())

    def take(self) -> int:
        """Returns the rows of this reader's batch."""
        self._has_grown = False
        if self.portions:
            return self._take_of_turn()
        self._taken += 1
        if not self._tail:
            for share in self.shares.values():
                share.skip += self._batch
            return self._batch
        index, batches, rows, batch = self._tail
        self._tail = [index + 1, batches, rows, batch]
        # Batch norm refuses a batch of one. Here the last batch depends on the shards' lengths.
        smallest = 2 if batch > 3 else 1
        sizes = {name: units_before(index + 1, batches, count, batch, smallest)
                 - units_before(index, batches, count, batch, smallest)
                 for name, count in zip(self.shares, rows)}
        for name, share in self.shares.items():
            share.take_known(sizes[name])
        return sizes[self.reader]

    def _take_of_turn(self) -> int:
        """The other sites' rows count with the last batch of this reader's turn."""
        at, own_site, sizes = self._in_turn, portions.site_of(self.reader), {}
        self._in_turn = (at + 1) % self.portion(self.reader)[1]
        ends = not self._in_turn
        for place, (name, share) in enumerate(self.shares.items()):
            (batch, count), is_own = self.portion(name), portions.site_of(name) == own_site
            batches = (at, at + 1) if is_own else (0, count * ends)
            if self._tail:
                index, turns, rows, _ = self._tail
                first, end = (portions.units_before(index * count + each, turns, rows[place],
                                                    (batch, count)) for each in batches)
                sizes[name] = end - first
                share.take_known(end - first)
            else:
                sizes[name] = self._batch if is_own else batch * batches[1]
                share.skip += sizes[name]
        self._taken += ends
        self._tail = self._tail and [self._tail[0] + ends, *self._tail[1:]]
        return sizes[self.reader]

    def place(self) -> list[int]:
        return [self.number, self._taken]

    def check_places(self, notes: Notes) -> None:
        """With new portions, only each reader itself knows what it has taken."""
        found, _ = portions.told(notes, self.portions)
        is_news = found != portions.among(self.portions, notes)
        if (is_news or found) and not self._tail and all(
                note["place"][0] == self.number for note in notes.values()):
            self.portions, self._in_turn = found, 0
            self._taken = max(note["place"][1] for note in notes.values())
            for name, note in notes.items():
                report = note["report"]
                self.shares[name].skip = row_count(_spans(report["used"])) if report else 0
            return
        for name, note in notes.items():
            if note["place"] != self.place():
                raise DataError(f"readers {name} and {self.reader} have taken different numbers "
                                "of batches. All ranks must read a sharded stream in step.")

    def _apply(self, share: Share, report: ShardReport) -> None:
        used = _spans(report["used"])
        gap = share.skip - row_count(used)
        self._counts["missing" if gap > 0 else "duplicated"] += abs(gap)
        share.spans, share.used, share.skip = _spans(report["spans"]), share.used + used, 0
        share.have, share.ended = report["have"], report["ended"]
        share.reports += 1

    def agreed(self, reports: Mapping[str, ShardReport]) -> None:
        """Takes the reports of all readers that are present. Repeat it until is_sure()."""
        for name, report in reports.items():
            self._apply(self.shares[name], report)
        self.regroup([name for name in self.shares if name in reports])
        present = list(self.shares.values())
        if self.is_sure():
            return
        if all(share.ended for share in present):
            self._begin_tail()
            return
        givers = sorted((share for share in present if not share.ended and share.have),
                        key=lambda share: -unknown_shards(share.spans))
        if not givers:
            return
        takers = [share for name, share in self.shares.items()
                  if share.ended and share.have < max(self._reserve(name), givers[0].have // 2)]
        # Whole shards are better than shared ones, whose readers each read all rows.
        spare = [share for share in givers if unknown_shards(share.spans) > 1]
        givers = spare if sum(unknown_shards(s.spans) - 1 for s in spare) >= len(takers) else givers
        for first, giver in enumerate(givers[:len(takers)]):
            group = takers[first::len(givers)]
            kept, *given = divide(giver.spans, 1 + len(group))
            giver.replace(kept)
            for taker, spans in zip(group, given):
                taker.replace(taker.spans + spans)

    def _begin_tail(self) -> None:
        shares = list(self.shares.values())
        each = list(map(self.portion, self.shares))
        wanted = portions.units_of(sum(row_count(share.spans) for share in shares),
                                   portions.widths(each)) if self.portions else []
        for share, spans in zip(shares, balanced([share.spans for share in shares], wanted)):
            share.replace(spans)
            share.have, share.ended = row_count(spans), True
        rows = [share.have for share in shares]
        batches = batch_count(sum(rows), len(rows), self._batch, self._drop_last)
        if self.portions:
            batches = portions.turn_count(rows, each, self._drop_last)
        elif self._drop_last:
            rows = [batches * self._batch] * len(rows)
        self._tail = [0, batches, rows, self._batch]

    def note(self) -> LoaderNote:
        own = self.shares[self.reader]
        note: LoaderNote = {"place": self.place(), "report": self._report() if own.skip else None,
                            "portion": [self._batch, self.step_batches]}
        if self.remaining():
            note["rest"] = _listed(own.spans)
        return note

    def _undo_tail(self, notes: Notes) -> None:
        """If it was dealt for other portions than the readers have shown since."""
        found, _ = portions.told(notes, self.portions)
        is_out_of_step = any(note["place"] != self.place() for note in notes.values())
        if is_out_of_step and found != portions.among(self.portions, notes) and all(
                "rest" in notes.get(name, {}) for name in self.shares):
            self._tail = None
            for name, share in self.shares.items():
                share.replace(_spans(notes[name]["rest"]))

    def commit(self, notes: Notes) -> None:
        self._undo_tail(notes)
        self.check_places(notes)
        for name, note in notes.items():
            share = self.shares[name]
            if note["report"] is not None:
                self._apply(share, note["report"])
            self._trains |= self.is_open and bool(share.used)
            share.used, share.loose = [], 0
        self.regroup([name for name in self.shares if name in notes])

    def mark(self) -> Json:
        """What a commit of the present notes will count. No reader may have rows to report."""
        return {"open": self.is_open,
                "held": {name: [len(share.used), share.loose]
                         for name, share in self.shares.items()}}

    def confirm(self, notes: Notes, mark: Json) -> None:
        """Counts notes that the readers have gone on from. `used` and `loose` have only grown."""
        for name in notes:
            share, (used, loose) = self.shares[name], mark["held"][name]
            self._trains |= mark["open"] and used > 0
            share.used, share.loose = share.used[used:], share.loose - loose

    def regroup(self, readers: Sequence[str], lost: Collection[str] = ()) -> None:
        """The readers get the uncommitted and the unread rows of those that have left or are
        `lost`."""
        if list(readers) == self.readers and not lost:
            return
        orphans: list[Span] = []
        for name, share in self.shares.items():
            if name not in readers or name in lost:
                # A validation loader does not make up for an earlier pass in the next one.
                late = [span for span in share.used if not self._trains
                        and (span.number != self.number or not self.is_open)]
                self._counts["missing"] += share.loose + row_count(late)
                self._has_grown |= bool(share.used) and self.remaining() == 0
                orphans += [span for span in share.used if span not in late] + share.spans
        self.shares = {name: self.shares[name] if name in self.shares and name not in lost
                       else Share() for name in readers}
        self._tail, self._in_turn = None, 0
        self.portions = portions.among(self.portions, readers)
        shares = sorted(self.shares.values(), key=lambda share: unknown_shards(share.spans))
        for share, spans in zip(shares, _handed_out(orphans, len(shares))):
            if spans:
                share.spans, share.ended = share.spans + spans, False
                share.edition += 1

    # ---- a resume with other shards ----
    def widths(self) -> dict[int, int]:
        """Of each pass that may still be read."""
        return {**({self.number: 1} if self.is_open else {}),
                **{span.number: span.width for share in self.shares.values()
                   for span in share.spans + share.used}}

    def first_untouched(self, count: int) -> int:
        """From this shard of the open pass on, no reader has taken or checked a row."""
        if any(share.skip for share in self.shares.values()):       # nobody knows from which
            return count
        whole = {shard for share in self.shares.values() for span in share.spans
                 if (span.number, span.start, span.step, span.stop) == (self.number, 0, 1, None)
                 for shard in span.shards[span.probe is not None:]}
        return max(set(range(count)) - whole, default=-1) + 1

    def extend(self, width: int, first: int, end: int) -> None:
        """The open pass gets these shards too. All readers must look ahead again."""
        more = _handed_out([Span(self.number, width, first, end)], len(self.shares))
        for share, spans in zip(self.shares.values(), more):
            share.replace(share.spans + spans)
        self._tail = None

    def abandon(self) -> None:
        """No saved row exists any more."""
        was_open = self.is_open
        self.close()
        self.shares = {name: Share() for name in self.shares}
        if was_open:
            self.begin()

    # ---- records ----
    def ledger(self) -> dict[str, int]:
        """As if the run ended now."""
        counts = dict(self._counts)
        if self.is_open and self.remaining() == 0:
            counts["passes"] += 1
        if not self.is_open or (self.remaining() == 0 and not self._drop_last):
            counts["missing"] += sum(row_count(share.spans) for share in self.shares.values())
        return counts

    def state(self) -> Json:
        return {"number": self.number, "open": self.is_open, "taken": self._taken,
                "tail": self._tail, "trains": self._trains, "counts": dict(self._counts),
                "portions": dict(self.portions), "portion": [self._batch, self.step_batches],
                "in_turn": self._in_turn, "grown": self._has_grown,
                "shares": [[name, {**vars(share), "spans": _listed(share.spans),
                                   "used": _listed(share.used)}]
                           for name, share in self.shares.items()]}

    def load(self, state: Json) -> None:
        self.number, self.is_open, self._taken = state["number"], state["open"], state["taken"]
        self._trains, self._counts = state["trains"], dict(state["counts"])
        self.portions = dict(state.get("portions", {}))
        self._has_grown = state.get("grown", False)
        self._in_turn = state.get("in_turn", 0) % self.portion(self.reader)[1]
        self.step_batches, tail = state.get("portion", (0, 0))[1], state["tail"]
        self._tail = tail if tail and (self.portions or tail[3] == self._batch) else None
        self.shares = {name: Share(**{**share, "spans": _spans(share["spans"]),
                                      "used": _spans(share["used"])})
                       for name, share in state["shares"]}


def _handed_out(spans: Sequence[Span], count: int) -> list[list[Span]]:
    """Like divide, but no shard gets several readers."""
    shares: list[list[Span]] = [[] for _ in range(count)]
    turn = 0
    for span in spans:
        for i in range(min(count, len(span.shards))):
            shares[turn % count] += span.of_shards(span.shards[i::count])
            turn += 1
    return shares
