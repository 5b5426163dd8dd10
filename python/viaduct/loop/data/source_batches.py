"""Batches of several sources: reads the places that source_sampler.py deals to this reader."""
from __future__ import annotations

import copy
import hashlib
import itertools
import random
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from ..errors import SourceError
from .checksums import ContentSum, same
from .fetching import Draws, mixed, pipeline, seed_host
from .indexed import Order, Tasks
from .options import Recipe
from .records import Notes
from .source_sampler import Mixer, Places
from .streams import REPEATABLE

FIRST_ROWS = 16     # identify a stream
END = object()
Task = tuple[int, Places, dict[str, list[int]]]     # with a seed, and Queue.start of each source


def hashed(*values: object) -> str:
    """Short, so that it says little more than whether two values are equal."""
    return hashlib.sha256(repr(values).encode()).hexdigest()[:8]


class IndexedRows:
    """A map-style data set, epoch after epoch."""

    def __init__(self, name: str, recipe: Recipe) -> None:
        self.recipe, self._length = recipe, len(recipe.dataset)
        if not self._length:
            raise SourceError(f"source '{name}' has no samples. Check the path of the data.")
        self._epoch, self._order = 0, Order(recipe, 0)
        self.identity = [self._length, hashed(self._order.mark)]
        self.start = [0, 0]     # only a stream needs it

    def read(self, places: range, _: Sequence[int]) -> list[Any]:
        indices, data = [], self.recipe.dataset
        for epoch, some in itertools.groupby(places, lambda place: place // self._length):
            if epoch != self._epoch:
                self._epoch, self._order = epoch, Order(self.recipe, epoch)
            indices += self._order.indices([place % self._length for place in some])
        many = getattr(data, "__getitems__", None)
        return list(many(indices)) if callable(many) else [data[index] for index in indices]


class StreamRows:
    """A stream, epoch after epoch. It reads all rows, and keeps those that are asked for."""

    def __init__(self, name: str, recipe: Recipe) -> None:
        self._name, self.recipe = name, recipe
        self.checksum = self._first_rows()
        if not same(self.checksum, self._first_rows()):
            raise SourceError(f"source '{name}' begins with other rows each time. {REPEATABLE}")
        self.identity = [None, hashed(self.checksum[0], recipe.shards and recipe.shards.mark)]
        self._rows: Iterator[Any] | None = None
        self._draws, self._place, self.start = Draws(0), 0, [0, 0]

    def _first_rows(self) -> list[Any]:
        total = ContentSum()
        with Draws(0).active():
            total.add(list(itertools.islice(self._epoch(0), FIRST_ROWS)))
        return total.result()

    def _epoch(self, epoch: int) -> Iterator[Any]:
        recipe, seed = self.recipe, mixed(self.recipe.seed, self._name, epoch)
        seed_host(seed)
        if not recipe.shards:
            if hasattr(recipe.dataset, "set_epoch"):
                recipe.dataset.set_epoch(epoch)
            yield from recipe.dataset
            return
        shards = list(enumerate(recipe.shards.shards))
        if recipe.shuffle:
            random.Random(seed).shuffle(shards)
        for index, shard in shards:
            seed_host(of_shard := mixed(seed, index) % 2**31)
            yield from recipe.shards.read(shard, of_shard)

    def _open(self, start: Sequence[int]) -> Iterator[Any]:
        self.start, self._place = list(start), start[1]
        return self._epoch(start[0])

    def read(self, places: range, start: Sequence[int]) -> list[Any]:
        """start: an epoch that begins before these places, and where."""
        if self._rows is None or not start[1] <= self._place <= places[0]:
            self._rows = self._open(start)
        kept = []
        with self._draws.active():
            while self._place <= places[-1]:
                row = next(self._rows, END)
                if row is not END:
                    kept += [row] * (self._place in places)
                    self._place += 1
                elif self._place == self.start[1]:
                    raise SourceError(f"source '{self._name}' has no rows in epoch "
                                      f"{self.start[0]}. {REPEATABLE}")
                else:
                    self._rows = self._open([self.start[0] + 1, self._place])
        return kept


def rows_of(name: str, recipe: Recipe) -> IndexedRows | StreamRows:
    return StreamRows(name, recipe) if recipe.is_stream else IndexedRows(name, recipe)


class Batches:
    """The sources as a worker sees them: an item is a whole batch."""

    def __init__(self, recipe: Recipe, rows: Mapping[str, IndexedRows | StreamRows]) -> None:
        self._recipe, self._rows = recipe, rows

    def __getitem__(self, task: Task) -> tuple[Any, dict[str, list[int]]]:
        seed, dealt, starts = task
        if self._recipe.workers:
            seed_host(seed)
        samples = [sample for name, places in dealt if places
                   for sample in self._rows[name].read(places, starts[name])]
        return self._recipe.batch_of(samples), {
            name: rows.start for name, rows in self._rows.items() if rows.start[0]}


class MixedFeed:
    def __init__(self, recipe: Recipe, book: Mixer, opened: Mapping[str, Recipe]) -> None:
        """recipe: the options of the loader. opened: the sources that this site may read."""
        self._recipe, self.book = recipe, book
        self.rows = {name: rows_of(name, each) for name, each in opened.items()}
        book.identities = {name: rows.identity for name, rows in self.rows.items()}
        # Several workers would each have to read a whole stream.
        has_stream = any(each.is_stream for each in opened.values())
        self.workers = min(recipe.workers, 1) if has_stream else recipe.workers
        self._tasks: Any = Tasks()
        self._pipeline = pipeline(Batches(recipe, self.rows), self.workers, recipe.fetching,
                                  self._tasks)
        self._batches: Iterator[Any] | None = None
        self._expected: tuple[int, int] | None = None

    def length(self) -> int:
        if self.book.epoch_batches is None:
            raise TypeError("the batches of run.sources do not end. For a length, give it "
                            "epoch_batches=N.")
        return self.book.epoch_batches

    def ready(self) -> bool:
        return self.book.remaining() != 0

    def _plan(self, book: Mixer) -> Iterator[Task]:
        starts = {name: queue.start for name, queue in book.queues.items()}
        while True:
            yield mixed(self._recipe.seed, book.reader, book.taken), book.take(), starts
            book.forget()

    def take(self) -> tuple[Any, int]:
        book = self.book
        if self._batches is None or self._expected != (book.edition, book.taken):
            self._batches = None        # ends the old workers first
            self._tasks.coming = self._plan(copy.deepcopy(book))
            self._batches = iter(self._pipeline)
        book.take()
        self._expected = book.edition, book.taken
        batch, book.starts = next(self._batches)
        return batch, self._recipe.units

    def compare(self, notes: Notes) -> None:
        """The book compares all that there is."""

    def drop(self) -> None:
        """The next epoch goes on with the next places, so the workers stay."""

    def close(self) -> None:
        self._batches = None
