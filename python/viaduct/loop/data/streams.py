"""Batches of any stream: each reader reads all rows and keeps its share."""
from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from ..errors import DataError
from .checksums import checksum, same
from .fetching import Draws, Produced, mixed, pinned, pipeline, seed_host
from .options import Recipe
from .records import Notes
from .sampler import Deal, Dealer, Json, batch_count

PROBES = 4      # rows per batch whose checksums the readers compare
REPEATABLE = ("A stream must give the same rows whenever it is read. It must not divide itself by "
              "rank, because the loader does that. It may draw from the global generators, or "
              "from a seed that set_epoch sets.")


class Read(NamedTuple):
    rows: Any               # a worker has collated them
    samples: int            # 0: the pass has no more batches
    size: int | None
    probe: Json


class _Rows:
    """One pass of a stream, read forward."""

    def __init__(self, recipe: Recipe, deal: Deal) -> None:
        self._deal, self._dataset = deal, recipe.dataset
        self._expected = dict(map(tuple, deal.probe or []))
        self._rows: Iterator[Any] | None = None
        self._count = 0
        self.kept: dict[int, Any] = {}
        self.sums: dict[int, Json] = {}

    def read(self, end: int, keep: set[int], probe: set[int]) -> None:
        """Up to place `end`. At the end of the stream the deal gets its size."""
        deal = self._deal
        if self._rows is None:
            if hasattr(self._dataset, "set_epoch"):
                self._dataset.set_epoch(deal.number)
            self._rows = iter(self._dataset)
        for row in itertools.islice(self._rows, max(0, end - self._count)):
            place = self._count
            self._count += 1
            if place in self._expected and not same(self._expected.pop(place), checksum(row)):
                raise DataError(f"row {place} of pass {deal.number} is another one than when it "
                                f"was first read. {REPEATABLE}")
            if place in keep:
                self.kept[place] = row
            if place in probe:
                self.sums[place] = checksum(row)
        ended = self._count < end
        if (ended and (self._expected or deal.size not in (None, self._count))) or (
                deal.size is not None and self._count > deal.size):
            raise DataError(f"pass {deal.number} has another length than before. {REPEATABLE}")
        if ended:
            deal.size, self._rows = self._count, iter(())


def _produce(recipe: Recipe, deal: Deal, name: str, run_seed: int) -> Iterator[Read]:
    seed = mixed(run_seed, recipe.seed, "stream", deal.number)
    if deal.number == 0 and deal.probe is None and not recipe.workers:
        # A stream that depends on earlier reads would change unnoticed at a restart between passes.
        trial = _Rows(recipe, deal)
        with Draws(seed).active():
            trial.read(1, set(), {0})
        deal.probe = list(trial.sums.items())
        del trial
    rows, draws = _Rows(recipe, deal), Draws(seed)
    reader, first = deal.readers.index(name), deal.taken(name)
    own, (_, width, columns) = deal.batch * deal.turn, deal.columns(reader)

    def depth(turns: int) -> int:
        """Of the columns. After a resume with another batch size, a turn may end between two."""
        return -(-turns * own // width)

    def probed(turn: int) -> list[int]:
        return [deal.place(depth(turn) * columns + depth(1) * columns * i // PROBES)
                for i in range(PROBES)]

    for index in itertools.count(first):
        # The rule for the tail needs to see one batch further. The last batch borrows rows.
        turn = index // deal.turn
        coming = range(max(0, turn - 1) * own, depth(turn + 2) * width)
        with draws.active():
            rows.read(deal.place(depth(turn + 2) * columns - 1) + 1,
                      set(deal.places_of(coming, reader)), {*probed(turn), *probed(turn + 1)})
        if not deal.has(index):
            yield Read(None, 0, deal.size, None)
            return
        places = deal.places(index, reader)
        batch = [rows.kept.pop(place) for place in places]
        take = rows.sums.get if (index + 1) % deal.turn else rows.sums.pop
        probe = [[place, take(place)] for place in probed(turn) if place in rows.sums]
        if recipe.workers:
            seed_host(mixed(run_seed, recipe.seed, deal.number, places[0]))
            batch = recipe.batch_of(batch)
        yield Read(batch, len(places), deal.size, probe)


class StreamFeed:
    def __init__(self, recipe: Recipe, reader: str, readers: Sequence[str], run_seed: int) -> None:
        if recipe.shuffle:
            raise DataError("run.loader cannot shuffle this stream. Shuffle inside the stream, or "
                            "pass its files as viaduct.Shards.")
        self._recipe, self._run_seed = recipe, run_seed
        self.book = Dealer(reader, readers, recipe.units, recipe.drop_last)
        self._reads: Iterator[Read] | None = None
        self._next: Read | None = None
        self._expected: Any = None

    def length(self) -> int:
        recipe = self._recipe
        return batch_count(len(recipe.dataset), len(self.book.readers), recipe.units,
                           recipe.drop_last)

    def _start(self, deal: Deal) -> Iterator[Read]:
        recipe = self._recipe
        reads = Produced(_produce, recipe, Deal(**deal.copy()), self.book.reader, self._run_seed)
        # Several workers would each have to read the whole stream.
        return iter(pipeline(reads, 1, recipe.fetching) if recipe.workers else reads)

    def count_batches(self, deals: Sequence[Deal], most: int) -> int:
        """Reads the stream again, to count up to `most` batches of each of these deals."""
        self.drop()     # a stream may not bear two readers at once
        return sum(bool(read.samples) for deal in deals
                   for read in itertools.islice(self._start(deal), most))

    def ready(self) -> bool:
        while (deal := self.book.current()) is not None:
            position = deal.number, deal.mark(), deal.taken(self.book.reader)
            if self._reads is None or self._expected != position:
                self.drop()
                self._reads, self._expected = self._start(deal), position
            if self._next is None:
                reads, self._reads = self._reads, None      # an error ends a generator
                self._next, self._reads = next(reads), reads
            if self._next.size is not None:
                deal.size = self._next.size
            if self._next.samples:
                return True
        return False

    def take(self) -> tuple[Any, int]:
        deal, read, recipe = self.book.current(), self._next, self._recipe
        assert deal is not None and read is not None
        self.book.take(deal)
        deal.probe, self._next = read.probe, None
        self._expected = deal.number, deal.mark(), deal.taken(self.book.reader)
        if recipe.workers:
            return read.rows, read.samples
        return pinned(recipe.batch_of(read.rows), recipe.fetching), read.samples

    def compare(self, notes: Notes) -> None:
        seen: dict[tuple[int, int], tuple[str, Json]] = {}
        for name, note in notes.items():
            for entry in note["deals"]:
                for place, total in entry["probe"] or []:
                    other, first = seen.setdefault((entry["pass"], place), (name, total))
                    if not same(first, total):
                        raise DataError(f"row {place} of the stream differs between readers "
                                        f"{other} and {name}. {REPEATABLE}")

    def drop(self) -> None:
        self._reads = self._next = None
