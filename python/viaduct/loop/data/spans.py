"""Rows of a sharded stream as arithmetic progressions, and how readers hand them over. Pure."""
from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple


class Span(NamedTuple):
    """Rows start, start + step, ... of some shards. A span of several shards has all their rows."""

    number: int         # the pass
    width: int          # files that are read side by side as one shard
    shard: int          # shards count in the order of the pass
    shard_end: int
    shard_step: int = 1
    start: int = 0
    step: int = 1
    stop: int | None = None     # None: nobody has seen the end
    probe: Any = None           # the checksum of row `start`

    @property
    def shards(self) -> range:
        return range(self.shard, self.shard_end, self.shard_step)

    @property
    def rows(self) -> range:
        assert self.stop is not None
        return range(self.start, self.stop, self.step)

    def of_shards(self, shards: range) -> list[Span]:
        if not shards:
            return []
        return [self._replace(shard=shards[0], shard_end=shards[-1] + 1, shard_step=shards.step,
                              probe=self.probe if shards[0] == self.shard else None)]

    def of_rows(self, start: int, step: int, stop: int | None) -> list[Span]:
        if stop is not None and start >= stop:
            return []
        return [self._replace(start=start, step=step, stop=stop,
                              probe=self.probe if start == self.start else None)]


def row_count(spans: Sequence[Span]) -> int:
    return sum(len(span.rows) for span in spans)


def split_at(spans: Sequence[Span], count: int) -> tuple[list[Span], list[Span]]:
    """The first `count` rows of spans with known ends, and the others."""
    first: list[Span] = []
    rest: list[Span] = []
    for span in spans:
        taken = min(count, len(span.rows))
        middle = span.start + taken * span.step
        first += span.of_rows(span.start, span.step, middle)
        rest += span.of_rows(middle, span.step, span.stop)
        count -= taken
    return first, rest


def unknown_shards(spans: Sequence[Span]) -> int:
    return sum(len(span.shards) for span in spans if span.stop is None)


def divide(spans: Sequence[Span], count: int) -> list[list[Span]]:
    """`count` shares of about equal size; the first keeps the shard that is being read.

    Shards are handed over whole if there are enough. Otherwise readers share the rows of a shard.
    """
    shares: list[list[Span]] = [[] for _ in range(count)]
    unknown, seen = unknown_shards(spans), 0
    for turn, span in enumerate(spans):
        if span.stop is not None and unknown < count:
            for i in range(count):      # by turns, because a span may have a single row
                shares[(turn + i) % count] += span.of_rows(span.start + i * span.step,
                                                           count * span.step, span.stop)
        elif span.stop is not None:
            shares[0].append(span)
        elif unknown >= count:
            for i in range(count):
                shares[(seen + i) % count] += span.of_shards(span.shards[i::count])
            seen += len(span.shards)
        else:
            for place in range(len(span.shards)):
                (one,) = span.of_shards(span.shards[place:place + 1])
                group = shares[seen::unknown]
                for i, share in enumerate(group):
                    share += one.of_rows(one.start + i * one.step, len(group) * one.step, None)
                seen += 1
    return shares


def balanced(shares: Sequence[Sequence[Span]], wanted: Sequence[int] = ()) -> list[list[Span]]:
    """Moves the last rows of long shares to short ones, until they differ by one row at most, or
    have the `wanted` rows."""
    counts = [row_count(share) for share in shares]
    least, more = divmod(sum(counts), len(shares))
    longest = set(sorted(range(len(shares)), key=lambda i: -counts[i])[:more])
    wanted = wanted or [least + (i in longest) for i in range(len(shares))]
    parts = [split_at(share, count) for share, count in zip(shares, wanted)]
    spare = [span for _, rest in parts for span in rest]
    for (kept, _), has, wants in zip(parts, counts, wanted):
        if has < wants:
            given, spare = split_at(spare, wants - has)
            kept += given
    return [kept for kept, _ in parts]
