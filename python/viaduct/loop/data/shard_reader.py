"""Reads the rows of a reader's spans, a fixed number of rows ahead."""
from __future__ import annotations

import io
import itertools
import pickle
from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch

from ..errors import DataError
from . import reorder
from .checksums import checksum, same
from .fetching import Draws, Produced, mixed, pipeline
from .options import Recipe
from .sampler import Json
from .shard_assignment import report_of
from .shard_formats import Shards
from .spans import Span

CHUNK_ROWS = 16     # files that are read side by side take turns after so many rows
END = object()
REPEATABLE = ("A shard must give the same rows whenever it is read with the same seed, on every "
              "rank. Seed its shuffling, and do not divide it by rank.")
Key = tuple[int, int, int]      # pass, width, shard


def _chunks(shards: Shards, file: int, seed: int) -> Iterator[list[Any]]:
    draws = Draws(seed)
    with draws.active():
        rows = iter(shards.read(shards.shards[file], seed))
    while True:
        with draws.active():
            chunk = list(itertools.islice(rows, CHUNK_ROWS))
        if not chunk:
            return
        yield chunk


def first_row(shards: Shards) -> Json:
    """A checksum by which the readers see that they have the same stream."""
    with Draws(0).active():
        return checksum(list(itertools.islice(shards.read(shards.shards[0], 0), 1)))


class _Packer(pickle.Pickler):
    """For the pipe from a worker process. Shared memory would take a descriptor per row."""

    def reducer_override(self, value: object) -> Any:
        if (type(value) is torch.Tensor and value.layout == torch.strided
                and value.untyped_storage().nbytes() > value.nbytes):
            return value.clone().__reduce_ex__(pickle.HIGHEST_PROTOCOL)     # not all of its base
        return NotImplemented


def _packed(shards: Shards, file: int, seed: int) -> Iterator[bytes]:
    for chunk in _chunks(shards, file, seed):
        packed = io.BytesIO()
        _Packer(packed, pickle.HIGHEST_PROTOCOL).dump(chunk)
        yield packed.getvalue()


def _by_turns(sources: list[Iterator[list[Any]]]) -> Iterator[list[Any]]:
    return (chunk for chunks in itertools.zip_longest(*sources) for chunk in chunks if chunk)


class Files:
    """Single rows of shards. It keeps one shard open, so rising row numbers are cheap."""

    def __init__(self, recipe: Recipe, shards: Shards, stage: reorder.Stage,
                 earlier: reorder.Earlier) -> None:
        self._recipe, self._shards, self._stage, self._earlier = recipe, shards, stage, earlier
        self._order: tuple[object, list[list[tuple[int, reorder.Stage]]]] = None, []
        self._key: Key | None = None
        self._rows: Iterator[Any] = iter(())
        self._next = 0
        self._lengths: dict[Key, int] = {}

    def _open(self, key: Key) -> Iterator[Any]:
        number, width, shard = key
        if self._order[0] != (number, width):
            stages = [*self._earlier.get(str(number), ()), self._stage]
            self._order = (number, width), reorder.shards(stages, number, width)
        files = [(file, mixed(stage.run_seed, stage.seed, number, file) % 2**31)
                 for file, stage in self._order[1][shard]]
        return itertools.chain.from_iterable(_by_turns([self._read(*file) for file in files]))

    def _read(self, file: int, seed: int) -> Iterator[list[Any]]:
        if not self._recipe.workers:
            return _chunks(self._shards, file, seed)
        # A DataLoader for each file: libraries would divide the file among the workers of one.
        options = {**self._recipe.fetching, "pin_memory": False, "persistent_workers": False}
        return map(pickle.loads, pipeline(Produced(_packed, self._shards, file, seed), 1, options))

    def row(self, key: Key, index: int) -> Any:
        """END if the shard is shorter."""
        if index >= self._lengths.get(key, index + 1):
            return END
        if key != self._key or index < self._next:
            self._rows = iter(())       # ends the old workers first
            self._rows, self._next = self._open(key), 0
        self._key = None                # an error ends a generator
        for row in self._rows:
            self._next += 1
            if self._next > index:
                self._key = key
                return row
        self._lengths[key] = self._next
        return END


class Row(NamedTuple):
    place: int      # of its span in the list
    key: Key
    number: int
    value: Any


def _extend(spans: list[Span], row: Row, step: int) -> None:
    """Adds a row to spans with known ends."""
    last = spans[-1] if spans else None
    if last and last[:3] == row.key and last.step == step and last.rows[-1] + step == row.number:
        spans[-1] = last._replace(stop=row.number + 1)
    else:
        spans.append(Span(*row.key, row.key[2] + 1, 1, row.number, step, row.number + 1))


class Cursor:
    """A reader's coming rows."""

    def __init__(self, files: Files, spans: Sequence[Span], ahead: int,
                 earlier: Cursor | None) -> None:
        self._spans, self._ahead = list(spans), ahead
        read = {(row.key, row.number): row.value for row in earlier._queue} if earlier else {}
        self._walk = _walk(files, self._spans, read)
        self._queue: deque[Row] = deque()
        self.used: list[Span] = []

    def _fill(self, count: int) -> None:
        self._queue.extend(itertools.islice(self._walk, max(0, count - len(self._queue))))

    def take(self, count: int) -> list[Any]:
        self._fill(count)
        if len(self._queue) < count:
            raise DataError(f"a shard has fewer rows than before. {REPEATABLE}")
        rows = [self._queue.popleft() for _ in range(count)]
        for row in rows:
            _extend(self.used, row, self._spans[row.place].step)
        return [row.value for row in rows]

    def report(self) -> Json:
        self._fill(self._ahead)
        ended = len(self._queue) < self._ahead
        spans: list[Span] = []
        if ended:
            for row in self._queue:
                _extend(spans, row, self._spans[row.place].step)
        else:
            head = self._queue[0]
            span = self._spans[head.place]
            shards = span.shards[span.shards.index(head.key[2]):]
            spans = [span.of_shards(shards[:1])[0]._replace(start=head.number),
                     *span.of_shards(shards[1:]), *self._spans[head.place + 1:]]
        if spans:
            spans[0] = spans[0]._replace(probe=checksum(self._queue[0].value))
        return report_of(spans, self.used, min(len(self._queue), self._ahead), ended)


def _walk(files: Files, spans: list[Span], read: dict[tuple[Key, int], object]) -> Iterator[Row]:
    for place, span in enumerate(spans):
        for shard in span.shards:
            key = span.number, span.width, shard
            numbers = itertools.count(span.start, span.step) if span.stop is None else span.rows
            for number in numbers:
                value = read.pop((key, number)) if (key, number) in read else files.row(key, number)
                probed = span.probe is not None and (shard, number) == (span.shard, span.start)
                if value is END and span.stop is None and not probed:
                    break
                if value is END or (probed and not same(span.probe, checksum(value))):
                    raise DataError(f"row {number} of a shard is another one than when it was "
                                    f"first read. {REPEATABLE}")
                yield Row(place, key, number, value)
