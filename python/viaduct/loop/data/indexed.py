"""Batches of a map-style data set: the order of a pass, and fetching along it."""
from __future__ import annotations

import itertools
import zlib
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch.utils.data import Subset

from ..errors import DataError
from . import reorder
from .fetching import Draws, mixed, pinned, pipeline, seed_host
from .options import Recipe, nested
from .records import Notes
from .sampler import Deal, Dealer, batch_count

ENDLESS_FACTOR = 64     # a sampler without a length may give this many times the data set
Task = tuple[int, list[Any]]    # a seed and indices


def _plain(index: object) -> Any:
    if isinstance(index, (list, range)):
        return [_plain(one) for one in index]
    return index.tolist() if hasattr(index, "tolist") else index


def _checksum(indices: Sequence[object], crc: int = 0) -> int:
    for first in range(0, len(indices), 65536):
        crc = zlib.crc32(repr(_plain(indices[first:first + 65536])).encode(), crc)
    return crc


def _chosen(recipe: Recipe, number: int) -> list[Any]:
    """What the script's sampler gives in a pass, with all generators that we can reach seeded."""
    chooser, kept = recipe.chooser, []
    for sampler in nested(chooser):
        if hasattr(sampler, "set_epoch"):
            sampler.set_epoch(number)
        generator = getattr(sampler, "generator", None)
        if isinstance(generator, torch.Generator):
            kept.append((generator, generator.get_state()))
            generator.manual_seed(mixed(generator.initial_seed(), number))
    limit = None if hasattr(chooser, "__len__") else ENDLESS_FACTOR * (len(recipe.dataset) + 1000)
    try:
        with Draws(mixed(recipe.seed, "order", number)).active():
            units = [list(unit) if recipe.chooses_batches else unit
                     for unit in itertools.islice(chooser, limit)]
    finally:
        for generator, state in reversed(kept):
            generator.set_state(state)
    if len(units) == limit:
        raise DataError(f"run.loader: {type(chooser).__name__} does not end. Let it give one pass, "
                        "and repeat the loader: while True: yield from loader.")
    return units


class Order:
    """The units of one pass, equal at all readers."""

    def __init__(self, recipe: Recipe, number: int) -> None:
        self._chooses_batches = recipe.chooses_batches
        self.units: Any = range(len(recipe.dataset))
        self.mark = mixed(recipe.shuffle and recipe.seed) % 2**32
        if recipe.chooser is not None:
            self.units = _chosen(recipe, number)
            self.mark = _checksum(self.units)
        elif recipe.shuffle:
            generator = torch.Generator().manual_seed((recipe.seed + number) % 2**64)
            self.units = torch.randperm(len(self.units), generator=generator, device="cpu")
        data = recipe.dataset
        while isinstance(data, Subset):     # a random split with another seed on each rank
            self.mark, data = _checksum(list(data.indices), self.mark), data.dataset

    def indices(self, places: list[int]) -> list[Any]:
        if isinstance(self.units, torch.Tensor):
            return list(self.units[places].tolist())
        if self._chooses_batches:
            return [index for place in places for index in self.units[place]]
        return [self.units[place] for place in places]


class Batches:
    """The data set as a worker sees it: an item is a whole batch."""

    def __init__(self, recipe: Recipe) -> None:
        self._recipe = recipe
        self.scripts_dataset = recipe.dataset       # for WorkerStart

    def __getitem__(self, task: Task) -> Any:
        recipe, (seed, indices) = self._recipe, task
        if recipe.workers:
            seed_host(seed)
        many = getattr(recipe.dataset, "__getitems__", None)
        if callable(many) and (recipe.batch_size or recipe.chooses_batches):
            return recipe.collate(many(indices))
        return recipe.batch_of([recipe.dataset[index] for index in indices])


class Tasks:
    """A sampler whose next pass its owner sets."""

    coming: Iterator[Task]

    def __iter__(self) -> Iterator[Task]:
        return self.coming


class IndexedFeed:
    def __init__(self, recipe: Recipe, reader: str, readers: Sequence[str], run_seed: int) -> None:
        self._recipe, self._run_seed = recipe, run_seed
        self.book = Dealer(reader, readers, recipe.units, recipe.drop_last, recipe.even,
                           self._weigh)
        self.earlier: reorder.Earlier = {}
        self._orders: dict[int, Order] = {}
        self._tasks = Tasks()
        self._pipeline = pipeline(Batches(recipe), recipe.workers, recipe.fetching, self._tasks)
        self._batches: Iterator[Any] | None = None
        self._expected: Any = None
        self.newest: list[Any] = []     # the pass and the places of that batch
        if recipe.chooser is not None and Order(recipe, 0).mark != Order(recipe, 0).mark:
            raise DataError(
                f"run.loader: {type(recipe.chooser).__name__} gives another order each time, so "
                "a restart could not repeat it. Let it draw from the global generators, from a "
                "torch.Generator in its attribute `generator`, or from a seed that set_epoch sets.")

    def order(self, number: int) -> Order:
        if number not in self._orders:
            live = {deal.number for deal in self.book.deals[-2:]}
            self._orders = {key: order for key, order in self._orders.items() if key in live}
            self._orders[number] = made = Order(self._recipe, number)
            if (stages := self.earlier.get(str(number))) and self._recipe.chooser is None:
                made.units = reorder.samples(stages, number, made.units)
        return self._orders[number]

    def _weigh(self, number: int, places: list[int]) -> int:
        chooses = self._recipe.chooses_batches
        return len(self.order(number).indices(places) if chooses else places)

    def length(self) -> int:
        recipe, count = self._recipe, len(self.book.readers)
        units = len(recipe.dataset if recipe.chooser is None else recipe.chooser)
        return batch_count(units - units % count * recipe.even, count, recipe.units,
                           recipe.drop_last)

    def ready(self) -> bool:
        while (deal := self.book.current()) is not None:
            order = self.order(deal.number)
            if deal.size not in (None, len(order.units)) or deal.order not in (None, order.mark):
                raise DataError(
                    f"pass {deal.number} began with other data, another order or another seed "
                    f"(length {deal.size}, now {len(order.units)}). Continue with the same data.")
            deal.size, deal.order = len(order.units), order.mark
            if deal.has(deal.taken(self.book.reader)):
                return True
        return False

    def _plan(self, deal: Deal, order: Order, first: int, reader: int) -> Iterator[Task]:
        for index in range(first, deal.batches() or 0):
            places = deal.places(index, reader)
            yield (mixed(self._run_seed, self._recipe.seed, deal.number, places[0]),
                   order.indices(places))

    def take(self) -> tuple[Any, int]:
        deal = self.book.current()
        assert deal is not None
        index, reader = deal.taken(self.book.reader), deal.readers.index(self.book.reader)
        if self._batches is None or self._expected != (deal.number, deal.mark(), index):
            self._batches = None        # ends the old workers first
            self._tasks.coming = self._plan(Deal(**deal.copy()), self.order(deal.number), index,
                                            reader)
            self._batches = iter(self._pipeline)
        self._expected = deal.number, deal.mark(), index + 1
        self.newest = [deal.number, deal.places(index, reader)]
        samples = self._weigh(*self.newest)
        self.book.take(deal)
        return next(self._batches), samples

    def again(self, number: int, places: list[int]) -> Any:
        """A batch that was taken before a restart. The sealed generators have drawn for it."""
        seed = mixed(self._run_seed, self._recipe.seed, number, places[0])
        with Draws(seed).active():
            batch = Batches(self._recipe)[seed, self.order(number).indices(places)]
        return pinned(batch, self._recipe.fetching)

    def compare(self, notes: Notes) -> None:
        """The book compares all that there is."""

    def drop(self) -> None:
        self._batches, self._orders = None, {}
