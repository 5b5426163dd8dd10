"""Batches of a sharded stream: each reader reads only what shard_assignment.py gives it."""
from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Callable

from ..errors import DataError
from . import reorder
from .checksums import same
from .fetching import pinned
from .options import Recipe
from .records import Notes
from .sampler import Json
from .shard_assignment import RESERVE, Share, Sharer
from .shard_formats import Shards
from .shard_reader import REPEATABLE, Cursor, Files, first_row


class ShardedFeed:
    def __init__(self, recipe: Recipe, shards: Shards, reader: str, readers: Sequence[str],
                 run_seed: int, agree: Callable[[Json], Mapping[str, Json]]) -> None:
        """agree(value): the values of all readers."""
        self._recipe, self._shards, self._agree = recipe, shards, agree
        count = len(shards.shards)
        self.stage = reorder.Stage(recipe.shuffle, recipe.seed, count, count, run_seed)
        self.earlier: reorder.Earlier = {}
        self.book = Sharer(reader, readers, len(shards.shards), recipe.units, recipe.drop_last,
                           recipe.workers, self._report)
        self.drop()

    def drop(self) -> None:
        self._files = Files(self._recipe, self._shards, self.stage, self.earlier)
        self._cursor: Cursor | None = None
        self._follows: tuple[Share, int, int] | None = None

    def continue_from(self, before: reorder.Stage) -> None:
        """The saved position is of fewer shards, or of another order."""
        book, earlier, self.earlier = self.book, self.earlier, {}
        for number, width in book.widths().items():
            stages = earlier.get(str(number), [])
            count = len(reorder.shards([*stages, before], number, width))
            is_open = book.is_open and number == book.number
            kept = book.first_untouched(count) if is_open else count
            self.earlier[str(number)] = stages = [*stages, list(before._replace(kept=kept))]
            if is_open:
                book.extend(width, count, len(reorder.shards([*stages, self.stage], number, width)))

    def length(self) -> int:
        raise TypeError("a sharded stream has no length. Count the steps with run.steps().")

    def _cursor_of(self, share: Share, earlier: Cursor | None) -> Cursor:
        units = self._recipe.units
        cursor = Cursor(self._files, share.spans, self._recipe.lookahead * units, earlier)
        for first in range(0, share.skip, units):
            cursor.take(min(units, share.skip - first))
        return cursor

    @contextlib.contextmanager
    def _own(self) -> Iterator[Cursor]:
        """The cursor at the book's position. After an error the next call makes a new one."""
        share = self.book.shares[self.book.reader]
        cursor, follows, self._follows = self._cursor, self._follows, None
        if cursor is None or not follows or follows[0] is not share or follows[1] != share.edition:
            self._cursor = cursor = self._cursor_of(share, cursor)
        elif follows[2] != share.reports:
            cursor.used = []
        follows = share, share.edition, share.reports
        yield cursor
        self._follows = follows

    def _report(self) -> Json:
        with self._own() as cursor:
            return cursor.report()

    def _reports(self) -> Mapping[str, Json]:
        book, report = self.book, self._report()
        row = first_row(self._shards) if book.is_new else None
        if row is not None and not same(row, first_row(self._shards)):
            raise DataError(f"the first shard begins with another row each time. {REPEATABLE}")
        if len(book.shares) == 1:
            return {book.reader: report}
        notes = self._agree({"place": book.place(), "report": report, "row": row,
                             "portion": [self._recipe.units, book.step_batches]})
        book.check_places(notes)
        for name, note in notes.items():
            if row is not None and not same(row, note["row"]):
                raise DataError(f"the first shard begins with different rows at readers {name} "
                                f"and {book.reader}. {REPEATABLE}")
        return {name: note["report"] for name, note in notes.items()}

    def ready(self) -> bool:
        while not self.book.is_sure():
            needed = RESERVE * self.book.portion(self.book.reader)[1]
            if needed > self._recipe.lookahead:
                raise DataError("this site takes many more batches per step than another one. Give "
                                f"run.loader a lookahead of at least {needed}, at all sites.")
            self.book.agreed(self._reports())
        return self.book.remaining() != 0

    def depart(self) -> Json:
        """The readers report now, because a report that comes late would be out of date."""
        if any(share.skip for share in self.book.shares.values()):
            self.book.agreed(self._reports())
        return self.book.mark()

    def take(self) -> tuple[Any, int]:
        with self._own() as cursor:
            rows = cursor.take(self.book.take())
        return pinned(self._recipe.batch_of(rows), self._recipe.fetching), len(rows)

    def compare(self, notes: Notes) -> None:
        """_reports has compared the streams."""
