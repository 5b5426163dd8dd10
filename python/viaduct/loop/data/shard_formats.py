"""Streams that consist of files: the general form, Hugging Face `datasets`, and WebDataset."""
from __future__ import annotations

import copy
import functools
import itertools
import os
import sys
import zlib
from collections.abc import Iterable, Iterator
from typing import Any, Callable, TypeVar

from ..errors import DataError

# Stages of `datasets` whose rows are those of their shards, one after the other.
BY_SHARD = {f"{name}Iterable" for name in (
    "Examples", "ArrowExamples", "RebatchedArrowExamples", "SelectColumns", "MappedExamples",
    "FilteredExamples", "InterleavedShardsExamples", "BufferShuffledExamples", "FormattedExamples",
    "VerticallyConcatenatedMultiSourcesExamples")}
Shard = TypeVar("Shard")


def _names(items: Iterable[object]) -> list[Any]:
    """What identifies shards at every site. Their folders may differ."""
    return [os.path.basename(item).split("?")[0] if isinstance(item, (str, os.PathLike))
            else item if isinstance(item, int) else None for item in items]


class Shards:
    """A stream of which each rank reads only its own shards.

    Args:
        shards: Names them, for example by their paths, in the same order at each site.
        read: `read(shard, seed)` yields the finished rows of one shard: decoded, shuffled, packed.
            It must end, and give the same rows for the same arguments. The seed differs for each
            shard and pass. The global generators are seeded with it, too.

    Example:
        ```python
        def read(path, seed):
            yield from numpy.random.default_rng(seed).permutation(numpy.load(path))

        loader = run.loader(viaduct.Shards(sorted(glob("data/*.npy")), read), batch_size=8)
        ```
    """

    def __init__(self, shards: Iterable[Shard],
                 read: Callable[[Shard, int], Iterable[object]]) -> None:
        if isinstance(shards, (str, bytes, set, frozenset)) or not callable(read):
            raise TypeError("Shards takes a list of shards and a function read(shard, seed).")
        self.shards: list[object] = list(shards)
        self.read: Callable[..., Iterable[Any]] = read
        if not self.shards:
            raise DataError("the list of shards is empty. Check the path of the data.")
        self.shuffles = self.repeats = False    # as the library's own stream would
        self._origin: tuple[list[Any], list[list[Any]]] | None = None    # of `datasets`
        self.mark = _mark_of(self, len(self.shards))


def _mark_of(shards: Shards, count: int) -> int:
    """As if there were only the first ones."""
    mark = zlib.crc32(repr(_names(shards.shards[:count])).encode())
    if not shards._origin:
        return mark
    seeds, files = shards._origin
    # A shuffled stream numbers its shards anew when there are more.
    files = [each[:count] if len(each) == len(shards.shards) and not seeds else each
             for each in files]
    return zlib.crc32(repr((seeds, files)).encode(), mark)


def length_with(shards: Shards, mark: int, length: int | None) -> int:
    """Of the start of the list that has this mark; 0: none. length: if it was saved."""
    counts = [length] if length else range(len(shards.shards), 0, -1)
    return next((count for count in counts
                 if count <= len(shards.shards) and _mark_of(shards, count) == mark), 0)


def _stages(stage: object) -> Iterator[Any]:
    yield stage
    inner = getattr(stage, "ex_iterable", None)
    for one in [inner] if inner is not None else getattr(stage, "ex_iterables", ()):
        yield from _stages(one)


def _read_hugging_face(data: Any, shuffles: bool, shard: int, seed: int) -> Iterable[Any]:
    part = data.shard(num_shards=data.num_shards, index=shard)
    if shuffles:
        part.set_epoch(seed)    # it shifts the seed of the shuffle buffer
    return iter(part)


def _of_hugging_face(data: Any) -> Shards | None:
    stages = list(_stages(getattr(data, "_ex_iterable", None)))
    if any(type(stage).__name__ not in BY_SHARD or getattr(stage, "with_indices", False)
           for stage in stages) or not hasattr(data, "shard") or data.num_shards < 2:
        return None     # take, skip, repeat and interleave mean something else for a single shard
    seeds = [stage.generator.bit_generator.state for stage in stages if hasattr(stage, "generator")]
    files = [_names(value) for stage in stages for value in getattr(stage, "kwargs", {}).values()
             if isinstance(value, list)]
    shards = Shards(range(data.num_shards),
                    functools.partial(_read_hugging_face, data, bool(seeds)))
    shards.shuffles = bool(seeds)
    shards._origin = seeds, files
    shards.mark = _mark_of(shards, data.num_shards)
    return shards


def _shuffle_size(stage: Any) -> int | None:
    """The buffer of a WebDataset stage that shuffles."""
    filters = sys.modules["webdataset.filters"]
    if isinstance(stage, filters.detshuffle):
        return int(stage.bufsize)
    if getattr(stage, "f", None) is filters._shuffle:
        return int(stage.args[0] if stage.args else stage.kw.get("bufsize", 1000))
    return None


def _read_web(data: Any, stages: list[Any], url: str, seed: int) -> Iterable[Any]:
    import webdataset

    part = copy.copy(data)
    part.pipeline, part.repetitions = [webdataset.SimpleShardList([url])], 1
    for stage in stages:
        size = _shuffle_size(stage)
        if size is not None:    # by default its seed is the time
            initial = getattr(stage, "initial", None) or stage.kw.get("initial", 100)
            stage, seed = webdataset.shuffle(size, initial=initial, seed=seed), seed + 1
        part.pipeline.append(stage)
    return iter(part)


def _of_web(data: Any) -> Shards | None:
    library, source = sys.modules["webdataset"], data.pipeline[0]
    endless = data.repetitions == sys.maxsize and data.nsamples <= 0
    if isinstance(source, library.ResampledShards) or (data.repetitions != 1 and not endless):
        raise DataError(
            "run.loader: remove resampled=True, with_epoch() and repeat(n) from the WebDataset. "
            "The loader gives each sample once per pass, and equally many batches to all ranks. "
            "For training by steps, use repeat() and run.steps().")
    if type(source) is not library.SimpleShardList or any(
            getattr(stage, "f", None) is itertools.islice or "Cached" in type(stage).__name__
            for stage in data.pipeline):
        return None
    needless = ("split_by_node", "single_node_only", "split_by_worker", "check_empty")
    stages = [stage for stage in data.pipeline[1:]
              if getattr(stage, "__name__", "") not in needless]
    shuffles = source.seed is not None
    while stages and (size := _shuffle_size(stages[0])) is not None:    # these shuffle the shards
        stages, shuffles = stages[1:], shuffles or size > 1
    shards = Shards(source.urls, functools.partial(_read_web, data, stages))
    shards.shuffles, shards.repeats = shuffles, endless
    return shards


def _is_of(data: object, module: str, name: str) -> bool:
    kind = getattr(sys.modules.get(module), name, None)
    return kind is not None and isinstance(data, kind) and type(data).__iter__ is kind.__iter__


def shards_of(data: object, wanted: bool | None) -> Shards | None:
    """None: each reader reads the whole stream. `wanted` is the option by_shards."""
    is_hugging_face = _is_of(data, "datasets", "IterableDataset")
    if is_hugging_face and getattr(getattr(data, "_distributed", None), "world_size", 1) > 1:
        raise DataError("run.loader: remove split_dataset_by_node. It knows only the ranks of one "
                        "site, and the loader divides the stream among those of all sites.")
    if isinstance(data, Shards):
        return data
    found = None
    if wanted is not False and is_hugging_face:
        found = _of_hugging_face(data)
    elif wanted is not False and _is_of(data, "webdataset", "DataPipeline"):
        found = _of_web(data)
    if wanted and found is None:
        raise DataError("run.loader cannot divide this stream into shards. Pass viaduct.Shards("
                        "files, read), or remove by_shards=True.")
    return found
