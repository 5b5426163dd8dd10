"""Reads some samples with fixed seeds, so that ranks and starts can compare their data.

All read the same groups of indices, in the same order, for as long as it is cheap. The coordinator
compares the groups that two of them have.
"""
from __future__ import annotations

import itertools
import math
import os
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Callable, NamedTuple

from torch.utils.data import Subset, TensorDataset, default_collate

from ..loop.data.checksums import ContentSum, same
from ..loop.data.fetching import seed_host
from . import facts, forked_call, own_generators

SAMPLE_GROUPS = (4, 12, 48, 192, 768, 3072)
SHARD_GROUPS = (1, 3, 12, 48)
SURE_SAMPLES = 64       # are read unless they take SLOW_S
CHEAP_CPU_S = 0.25
SLOW_S = 3.0
LIMIT_S = 30.0          # the child ends between two samples, as one may be writing a cache
HUNG_S = 120.0
WAY_OUT = ("Draw from random, numpy.random or torch, which the run seeds, or seed the generator "
           "from one of them in each call.")
Read = Callable[[Sequence[int]], Any]


class Survey(NamedTuple):
    """What one rank has found."""

    facts: dict[str, str]
    generator: str = ""         # the samples depend on this one, which the run does not seed
    repeats: bool = True        # False: two reads with the same seeds differ


def spread(count: int) -> Iterator[int]:
    """Each index once, from the last, far apart."""
    stride = next(s for s in itertools.count(int(count * 0.618) or 1) if math.gcd(s, count) == 1)
    return ((count - 1 + i * stride) % count for i in range(count))


class _Reader:
    def __init__(self, roots: dict[str, Any], restored: Collection[int], seeds: bool) -> None:
        self._seeds, self._own = seeds, own_generators.find(roots) if seeds else []
        self._suspects = [(path, one) for path, one in self._own if id(one) not in restored]

    def _checksum(self, read: Read, indices: Sequence[int], odd: Collection[Any] = ()) -> Any:
        if self._seeds:
            seed_host(0)
        for _, generator in self._own:
            own_generators.reseed(generator, 1 + any(generator is one for one in odd))
        total = ContentSum()
        total.add(read(indices))
        return total.result()

    def findings(self, key: str, read: Read, indices: Sequence[int]) -> Iterator[list[str]]:
        first = self._checksum(read, indices)
        if self._seeds and not same(first, self._checksum(read, indices)):
            yield ["varies", ""]
            return
        yield [key, f"{first[0]:x}~{first[1]:.8g}~{first[2]:.8g}"]
        suspects = [one for _, one in self._suspects]
        if suspects and not same(first, self._checksum(read, indices, suspects)):
            yield ["generator", next((
                f"{path} ({type(one).__name__})" for path, one in self._suspects
                if not same(first, self._checksum(read, indices, [one]))), "of several")]
            self._suspects = []

    def groups(self, name: str, read: Read, count: int, sizes: Sequence[int], sure: int
               ) -> Iterator[list[str]]:
        order, done = spread(count), 0
        began, began_cpu = time.monotonic(), time.thread_time()
        for size in sizes:
            indices = list(itertools.islice(order, size))
            factor = (done + len(indices)) / done if done else 0
            if not indices or (time.monotonic() - began) * factor > SLOW_S or (
                    done >= sure and (time.thread_time() - began_cpu) * factor > CHEAP_CPU_S):
                return
            yield from self.findings(f"{name}{size}", read, indices)
            done += len(indices)


def _in_time(indices: Sequence[int], until: float) -> Iterator[int]:
    for index in indices:
        if time.monotonic() > until:
            raise TimeoutError
        yield index


def _is_passive(data: Any) -> bool:
    """To read it changes nothing. Its tensors may be on a GPU, which a child cannot use."""
    while type(data) is Subset:
        data = data.dataset
    return type(data) is TensorDataset


def _gathered(known: dict[str, str], findings: list[list[str]]) -> Survey:
    found = {finding[0]: finding[1] for finding in findings}
    generator, repeats = found.pop("generator", ""), found.pop("varies", None) is None
    if not found and repeats:
        print("viaduct: the content of the data is not compared with other ranks, because a forked "
              "process could not read it in time", file=sys.stderr)
    # Rare random changes may have hit both reads of a group alike.
    return Survey({**known, **(found if repeats else {})}, generator, repeats)


def is_wanted() -> bool:
    """A data set for which each read counts needs a way out."""
    return os.environ.get("VIADUCT_COMPARE_DATA") != "off"


def of_samples(dataset: Any, collate: Any = None, restored: Collection[int] = ()) -> Survey:
    """Of a map-style data set. restored: ids of generators that the script's state holds."""
    count, many = len(dataset), getattr(dataset, "__getitems__", None)
    collate = None if collate is default_collate else collate
    passive = collate is None and _is_passive(dataset)
    until = math.inf if passive else time.monotonic() + LIMIT_S

    def read(indices: Sequence[int]) -> Any:
        timely = _in_time(indices, until)
        return many(list(timely)) if callable(many) else [dataset[index] for index in timely]

    def work() -> Iterator[list[str]]:
        reader = _Reader({"dataset": dataset, "collate_fn": collate}, restored, not passive)
        yield from reader.groups("samples", read, count, SAMPLE_GROUPS, SURE_SAMPLES)
        if collate:     # last, because it may insist on whole batches
            yield from reader.findings("batch", lambda indices: collate(read(indices)),
                                       list(itertools.islice(spread(count), SAMPLE_GROUPS[0])))

    if not count:
        return Survey({})
    return _gathered({"length": str(count)},
                     list(work()) if passive else forked_call.results_of(work, HUNG_S))


def of_shards(shards: Any) -> Survey:
    """The first rows. The loader itself refuses shards that do not repeat."""
    until = time.monotonic() + LIMIT_S

    def read(indices: Sequence[int]) -> Any:
        return [list(itertools.islice(shards.read(shards.shards[i], 0), 1))
                for i in _in_time(indices, until)]

    def work() -> Iterator[list[str]]:
        yield from _Reader({}, (), True).groups("shards", read, len(shards.shards), SHARD_GROUPS, 4)

    return Survey(_gathered({}, forked_call.results_of(work, HUNG_S)).facts)


def tell(notice: facts.Notice, number: int, survey: Survey) -> None:
    """number: of the loader, from 0 to 9."""
    facts.tell(notice, f"data{number}", survey.facts)
    if survey.generator:
        notice("own_generator", (
            f"the data set draws from its own random generator {survey.generator}, which the run "
            "cannot seed. Ranks and loader processes may draw the same numbers, and a restart "
            f"changes them. {WAY_OUT}"))
    elif not survey.repeats:
        notice("own_generator", (
            "the data set gives other values for the same index and seeds, perhaps from a random "
            "generator that the run cannot seed. So a restart changes the result, and Viaduct "
            f"cannot compare the data of the sites. {WAY_OUT}"))
