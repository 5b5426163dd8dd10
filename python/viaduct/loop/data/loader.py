"""The loader of a run: passes, iterators and saved positions.

A feed reads one kind of data (indexed.py, streams.py, shard_batches.py). Its book is the pure core
that decides who reads what (sampler.py, shard_assignment.py).
"""
from __future__ import annotations

import functools
import weakref
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Protocol, Union

import torch

from ..errors import DataError
from .indexed import IndexedFeed
from .options import UNSET, Recipe, attributes_of, recipe_of
from .portions import FAR, FirstStep, Portions, among, guessed, remembered, site_of
from .records import LoaderNote, Notes
from .sampler import Deal, Dealer, Json, batch_count
from .shard_assignment import Sharer
from .shard_batches import ShardedFeed
from .source_batches import MixedFeed
from .streams import StreamFeed

Feed = Union[IndexedFeed, StreamFeed, ShardedFeed, MixedFeed]
PORTIONED = (Dealer, Sharer)        # books in which sites may have their own batches
SHARDS = "checksum of the shards' names, order and seed"
MISSING = ("A pass left out some samples. Its last ones were too few to give each rank a batch, or "
           "a lost site held them when the pass ended or resumed. The report counts them.")


class Host(Protocol):
    """The run, as a loader sees it."""

    @property
    def readers(self) -> list[str]:
        """The data ranks of all sites, in order."""

    @property
    def reader(self) -> str:
        """This one. The ranks of one model replica are the same reader."""

    @property
    def seed(self) -> int: ...

    def settle(self) -> None:
        """Called first for each batch. May call load_state_dict() and regroup()."""

    def boundary(self) -> None:
        """Called when a batch exists, before it is taken. May call state_dict() and regroup()."""

    def agree(self, value: LoaderNote) -> dict[str, Json]:
        """The values of all readers, who must call it at the same place. It is an exchange."""

    def notice(self, kind: str, text: str) -> None: ...


def _setup_of(recipe: Recipe) -> dict[str, Json]:
    """What all readers must have in common."""
    setup = {"kind of data": "a stream" if recipe.is_stream else "map-style",
             "shuffle": recipe.shuffle,
             "seed": recipe.seed if recipe.shuffle or recipe.is_stream else None,
             "batch_size": recipe.batch_size, "drop_last": recipe.drop_last}
    if recipe.is_stream and getattr(recipe.dataset, "orders_by_batch_size", False) is True:
        setup["batch size of the stream"] = recipe.batch_size
    if recipe.shards:
        setup.update({"kind of data": "shards", SHARDS: recipe.shards.mark,
                      "num_workers": recipe.workers, "lookahead": recipe.lookahead})
    return setup


def _compare(host: Host, setup: Mapping[str, object], notes: Notes) -> None:
    for name, note in notes.items():
        for (key, own), other in zip(setup.items(), note["setup"]):
            if own != other and not (key == "batch_size" and own and other and "portion" in note
                                     and site_of(name) != site_of(host.reader)):
                raise DataError(f"the loader's {key} is {other} at reader {name}, but {own} at "
                                f"reader {host.reader}. Use the same on all ranks"
                                + (" of a site." if key == "batch_size" and "portion" in note
                                   else "."))


def _agree(host: Host, setup: Mapping[str, object], value: LoaderNote) -> dict[str, Json]:
    notes = host.agree({"setup": list(setup.values()), **value})
    _compare(host, setup, notes)
    return notes


class Pass(Iterator[Any]):
    """An iterator over a loader. The position is the loader's, so a restore moves it."""

    def __init__(self, loader: Loader) -> None:
        self._loader: Loader | None = loader

    def __next__(self) -> Any:
        if self._loader is None or not self._loader._advance(self):
            self._loader = None
            raise StopIteration
        return self._loader._take()


class Loader:
    """This rank's batches. `run.loader` and `run.sources` make it.

    It also has the other public attributes of a DataLoader. Its samplers are those of the whole
    data set: the loader deals the samples.

    Attributes:
        dataset: The data set or stream. None for `run.sources`.
        batch_size: The samples in a batch of this rank. None if the script forms the batches.
        position: The number of batches that the present pass has given.

    Example:
        ```python
        loader = run.loader(data, batch_size=32)
        ```
    """

    def __init__(self, host: Host, data: object, batch_size: int | None = UNSET,
                 shuffle: bool | None = None, seed: int | None = None,
                 **options: object) -> None:
        self._host = host
        self._recipe = recipe = recipe_of(data, batch_size, shuffle, seed, host.seed, options)
        if recipe.doubt:
            host.notice("loader_wrapped", recipe.doubt)
        self._setup = _setup_of(recipe)
        self._feed = self._feed_of(recipe, host)
        self._book = self._feed.book
        # Workers that the garbage collector ends take seconds to stop.
        weakref.finalize(self, self._feed.drop)
        self.dataset, self.batch_size = recipe.dataset, recipe.batch_size
        vars(self).update(attributes_of(recipe, data, options))
        self.drop_last = recipe.drop_last
        self.collate_fn, self.num_workers = recipe.collate, recipe.workers
        self.samples = 0        # that this process has taken
        self.position = 0       # batches that the present pass has given
        self._iterator: weakref.ref[Pass] | None = None
        self._restored = False  # and no iterator has gone on from there
        self._changes = 0
        self._is_new = True
        self._saved_portion = [recipe.units, 0]     # of the reader whose position was restored
        self.last_portions: Portions = {}           # also of sites that are away
        self._expected_deals: list[Deal] = []       # by the other sites, when this one entered
        self._told: set[str] = set()

    def _feed_of(self, recipe: Recipe, host: Host) -> Feed:
        if recipe.shards:
            return ShardedFeed(recipe, recipe.shards, host.reader, host.readers, host.seed,
                               functools.partial(_agree, host, self._setup))
        kind = StreamFeed if recipe.is_stream else IndexedFeed
        return kind(recipe, host.reader, host.readers, host.seed)

    def __len__(self) -> int:
        """Counts the batches of a pass.

        Returns:
            Their number for this rank. Outside the loop, it is that with all sites of the spec.
                Inside, it changes when sites go or come.

        Raises:
            TypeError: The data is a stream without a length.

        Example:
            ```python
            print(f"batch {loader.position} of {len(loader)}")
            ```
        """
        # One rank alone may ask, so this closes no pass.
        is_open = self._book.is_open and not self._is_abandoned()
        remaining = self._book.remaining() if self._in_group() and is_open else None
        if remaining is not None and not self._recipe.is_stream:
            return self.position + remaining
        if not isinstance(self._book, Dealer):
            return self._feed.length()
        length = self._book.length(self._units()) if self._book.portions else self._feed.length()
        if self._in_group() and not is_open:
            length += self._book.owed()
        return length

    def _units(self) -> int:
        recipe = self._recipe
        return len(recipe.dataset if recipe.chooser is None else recipe.chooser)

    def length_for(self, readers: int) -> int:
        """With so many readers that all have this batch size."""
        if not isinstance(self._book, Dealer):
            return self._feed.length()
        recipe, units = self._recipe, self._units()
        return batch_count(units - units % readers * recipe.even, readers, recipe.units,
                           recipe.drop_last)

    @functools.cached_property
    def _first_units(self) -> int:
        """0: the length does not depend on the readers, or nobody knows it."""
        try:
            return self._units() if isinstance(self._book, Dealer) else 0
        except (TypeError, NotImplementedError):
            return 0

    def fraction(self) -> float | None:
        """Of the newest pass that all readers have taken, by samples; None without a length."""
        if not (isinstance(self._book, Dealer) and self._first_units):
            return None
        return self._book.fraction(self._first_units)

    def pass_samples(self) -> int:
        return len(self.dataset) if self._recipe.chooses_batches else self._first_units

    @property
    def portions(self) -> Portions:
        return self._book.portions if isinstance(self._book, PORTIONED) else {}

    @property
    def rebatched(self) -> bool:
        """The restored position is of another batch size."""
        return self._saved_portion[0] != self._recipe.units

    @property
    def batch_growth(self) -> float:
        """The batch size, divided by that of the restored position."""
        return self._recipe.units / self._saved_portion[0] if self.rebatched else 1.0

    def take_over(self, donor: str) -> FirstStep | None:
        """With the state of another site, which counts in its own batches. After regroup()."""
        book, own = self._book, site_of(self._host.reader)
        known = self.last_portions if {own, donor} <= self.last_portions.keys() else {}
        count, donor_count = (known[site][1] if known else 1 for site in (own, donor))
        self.position = self.position * count // donor_count
        batch = known[own][0] if known else self._saved_portion[0]
        batches = self._saved_portion[1] * count // donor_count
        if known and isinstance(book, PORTIONED):
            book.step_batches = batches
        if not (isinstance(book, PORTIONED) and book.is_open and self.position and batches):
            return None
        if isinstance(book, Sharer):
            return FirstStep(batch, batches, FAR)
        self._expected_deals = book.deals_with(batch)
        counts = [deal.batches() for deal in self._expected_deals]
        left = FAR if None in counts else sum(filter(None, counts))
        return FirstStep(batch, batches, left) if left or book.remaining() else None

    def ends_apart(self, expected: FirstStep, taken: int) -> bool:
        """Tells whether the pass may end in another step here than at the other sites.

        taken: the batches of the first step of this site, which has just entered.
        """
        book, batch = self._book, self._recipe.units
        left = book.remaining() if book.is_open else None
        if book.is_open and left is None:
            left = FAR
        if expected.left == FAR and isinstance(book, Sharer):
            if left == FAR:     # the readers must ask each other for rows in the same step
                return taken != expected.batches and not book.is_sure(
                    max(expected.batches - taken, 0))
            expected = FirstStep(batch, expected.batches, taken + (left or 0))
        elif expected.left == FAR and isinstance(self._feed, StreamFeed) and (
                left is None or (batch, taken) != expected[:2]):
            expected = expected._replace(
                left=self._feed.count_batches(self._expected_deals, expected.batches + 1))
        return expected.is_apart(batch, taken, left)

    @property
    def awaits_commit(self) -> bool:
        return isinstance(self._book, Dealer) and self._book.awaits_commit

    @property
    def step_batches(self) -> int:
        return self._book.step_batches if isinstance(self._book, PORTIONED) else 0

    def count_step(self, batches: int, skips: bool = False) -> None:
        """A step has taken so many. A whole pass between two steps is an evaluation."""
        if isinstance(self._book, PORTIONED):
            self._book.step_batches = batches * self._book.is_open
        if isinstance(self._book, Dealer):
            self._book.skips = skips

    def begin_at(self, epoch: int, found: Portions) -> None:
        """For the loader of one epoch, which must not repeat the order of the last."""
        self._book.number = epoch - 1
        if isinstance(self._book, PORTIONED):
            self._book.portions, self.last_portions = among(found, self._book.readers), found

    def skip(self, fraction: float) -> None:
        """Leaves out this part of a pass that has just begun. All readers must do so."""
        book = self._book
        if isinstance(book, Dealer) and self._first_units:
            deal = book.deals[-1]
            each = round(fraction * self._first_units) // len(deal.readers)
            deal.cut_units([each] * len(deal.readers), deal.readers, deal.batch)
            deal.share_out(book.portions, book.reader)
            self.position = each // deal.batch
            self._feed.drop()

    def __iter__(self) -> Iterator[Any]:
        """Begins the next pass, and ends any earlier one.

        Returns:
            Its batches. After a restart, the rest of the saved pass.

        Example:
            ```python
            for x, y in loader:
                train(x, y)
            ```
        """
        self._follow_readers()
        # An iterator that waits at the very end of the saved pass is replaced to get the next one.
        replaces = self._open_iterator() is not None and self._book.remaining() == 0
        if not (self._restored and self._book.is_open) or replaces:
            self._begin()
        self._restored = False
        iterator = Pass(self)
        self._iterator = weakref.ref(iterator)
        return iterator

    @property
    def recipe(self) -> Recipe:
        """What the script asked for."""
        return self._recipe

    @property
    def feed(self) -> Feed:
        return self._feed

    @property
    def epoch(self) -> int:
        """The present pass.

        Returns:
            Its number, from 0.

        Example:
            ```python
            run.log(passes=loader.epoch)
            ```
        """
        return max(self._book.number, 0)

    def enumerate(self) -> Iterator[tuple[int, Any]]:
        """Loops as `enumerate(loader)`, but the numbers go on after a restart.

        Returns:
            Each batch's number in its pass, and the batch.

        Example:
            ```python
            for i, batch in loader.enumerate():
                ends_step = i % 4 == 3
            ```
        """
        return ((self.position - 1, batch) for batch in self)

    def has_next(self) -> bool:
        """Looks ahead without beginning a step. All ranks must ask at the same place.

        Returns:
            Whether the present pass has another batch.

        Example:
            ```python
            ends_step = batches_since_average == 4 or not loader.has_next()
            ```
        """
        return self._ready()

    def _begin(self) -> None:
        recipe, first, self._is_new = self._recipe, self._is_new, False
        self._feed.drop()
        self._book.begin()
        self.position = 0
        if not recipe.has_generator and (first or not recipe.fetching.get("persistent_workers")):
            # DataLoader draws its workers' seed here. Dropout then gets the numbers of torchrun.
            torch.empty((), dtype=torch.int64).random_()

    def _open_iterator(self) -> Pass | None:
        return self._iterator() if self._iterator else None

    def _is_abandoned(self) -> bool:
        return self._book.is_open and not self._restored and self._open_iterator() is None

    def _notice_break(self) -> None:
        if self._is_abandoned():
            self._close()

    def _close(self) -> None:
        self._book.close()
        self._feed.drop()

    def _in_group(self) -> bool:
        return self._book.readers == list(self._host.readers)

    def _follow_readers(self) -> None:
        if not self._in_group():
            self.regroup()

    def _advance(self, iterator: Pass) -> bool:
        """Whether the pass has another batch."""
        if iterator is not self._open_iterator():
            raise DataError("a newer iterator over this loader has ended the pass. For two loops "
                            "over the same data at once, call run.loader twice.")
        self._host.settle()
        self._restored = False
        self._follow_readers()
        exists = self._ready()
        if exists:
            changes = self._changes
            self._host.boundary()
            self._restored = False
            if changes != self._changes:
                exists = self._ready()
        if not exists:
            self._iterator = None
            self._close()
        return exists

    def _ready(self) -> bool:
        if not self._book.is_open:
            return False
        if self._feed.ready():
            return True
        if not (self._recipe.shards and self._recipe.shards.repeats):
            return False
        self._book.begin()
        self._feed.drop()
        return self._feed.ready()

    def _take(self) -> Any:
        self.position += 1
        batch, samples = self._feed.take()
        self.samples += samples
        return batch

    def note(self) -> LoaderNote:
        self._notice_break()
        self._follow_readers()
        return {"setup": list(self._setup.values()), **self._book.note()}

    def commit(self, notes: Notes) -> None:
        """Counts what the readers of an exchange have taken."""
        _compare(self._host, self._setup, notes)
        self._feed.compare(notes)
        self._book.commit(notes)
        self.last_portions = remembered(self.last_portions, among(self.portions, notes), notes)
        self._changes += 1
        self._report()

    def depart(self) -> Json:
        """Before a note whose commit comes after further batches. Returns a mark for confirm()."""
        if not isinstance(self._feed, ShardedFeed):
            return None
        self._notice_break()
        self._follow_readers()
        self._changes += 1
        mark = self._feed.depart()
        self._follow_readers()
        return mark

    def confirm(self, notes: Notes, mark: Json) -> None:
        """As commit(), but the batches of a reader without a note wait for the next commit()."""
        _compare(self._host, self._setup, notes)
        self._feed.compare(notes)
        self._book.confirm(notes, mark)
        self._changes += 1
        self._report()

    def regroup(self, lost: Collection[str] = ()) -> None:
        """Deals what remains to the present readers. lost: those that are here, but whose batches
        since the last commit are in no weights."""
        self._notice_break()
        book, readers = self._book, self._host.readers
        if isinstance(book, PORTIONED) and set(map(site_of, readers)).difference(
                map(site_of, book.readers)):
            self.last_portions = guessed(self.last_portions, book.readers[0], readers)
            book.portions = self.last_portions
        book.regroup(readers, lost)
        self._changes += 1
        self._report()

    def _report(self) -> None:
        recipe = self._recipe
        if (recipe.is_stream and not recipe.shards and len(self._book.readers) > 1
                and getattr(recipe.dataset, "num_shards", 1) > 1):
            self._tell("whole_stream", (
                "Each rank reads the whole stream and keeps its share. To let each read only its "
                "shards, remove take, skip, repeat, interleave_datasets and with_indices."))
        if self._book.missing:
            self._tell("samples_missing", MISSING)

    def end(self) -> None:
        """No pass follows that could make up for a lost site."""
        self._notice_break()
        if isinstance(self._book, PORTIONED):
            counts = self._book.ledger()
            if counts["missing"] > counts["duplicated"]:
                self._tell("samples_missing", MISSING)

    def _tell(self, kind: str, text: str) -> None:
        if kind not in self._told:
            self._told.add(kind)
            self._host.notice(kind, text)

    def ledger(self) -> Json | None:
        return self._book.ledger()

    def leave_out(self, samples: int, for_good: bool = False) -> None:
        """Takes this reader's last samples out of summary(), at the end of the run.

        for_good: a longer run will not train them either.
        """

    def summary(self) -> dict[str, Json]:
        """What it adds to the report."""
        return {}

    def _data(self) -> dict[str, Json]:
        """What a restart must not change. For a resume, see changes.py."""
        return {key: value for key, value in self._setup.items()
                if key in ("kind of data", "shuffle", "seed", SHARDS)}

    def state_dict(self) -> dict[str, Any]:
        self._notice_break()
        return {"data": self._data(), "position": self.position, "book": self._book.state(),
                **({"portions": dict(self.last_portions)} if self.last_portions else {})}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for key, own in self._data().items():
            if state["data"].get(key) != own:
                raise DataError(f"the loader's {key} is {own}, but it was {state['data'].get(key)} "
                                "when its position was saved. Continue with the same data and "
                                "seed, and create the loaders in the same order.")
        self._book.load(state["book"])
        self.position, self._restored = state["position"], True
        self._is_new = self._book.number < 0
        self._saved_portion = state["book"].get("portion", [self._recipe.units, 0])
        self.last_portions = dict(state.get("portions", self.portions))
        self._changes += 1
        self._feed.drop()
