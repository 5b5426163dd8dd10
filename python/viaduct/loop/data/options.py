"""What the script asked for: the arguments of run.loader, or those of its DataLoader."""
from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Callable, TypeVar, cast

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    default_collate,
    default_convert,
)

from ..errors import DataError
from .fetching import WORKER_OPTIONS
from .shard_formats import Shards, shards_of

if TYPE_CHECKING:
    from typing_extensions import TypeGuard

S = TypeVar("S", bound=Iterable[object])
UNSET: Any = object()       # batch_size=None means "no batching", as for DataLoader
FETCHING = ("num_workers", "pin_memory", "worker_init_fn", *WORKER_OPTIONS)
OPTIONS = ("sampler", "batch_sampler", "drop_last", "collate_fn", "generator", *FETCHING)
OWN_OPTIONS = ("by_shards", "lookahead")
LOOKAHEAD = 16      # batches
IGNORED = ("in_order", "pin_memory_device")     # always in order, always the present device


@dataclass
class Recipe:
    dataset: Any
    is_stream: bool
    batch_size: int | None       # None: items are not batched, or a batch sampler decides
    shuffle: bool
    seed: int
    drop_last: bool
    even: bool                      # DistributedSampler's drop_last
    sampler: Any                    # as the script gave it
    chooser: Any                    # the sampler or batch sampler to follow, if any
    chooses_batches: bool
    collate: Callable[[Any], Any]
    has_generator: bool
    fetching: dict[str, Any]
    shards: Shards | None
    lookahead: int                  # batches of a sharded stream
    doubt: str = ""                 # why the samples may be batches

    @property
    def workers(self) -> int:
        return int(self.fetching.get("num_workers", 0))

    @property
    def units(self) -> int:
        """Per batch."""
        return self.batch_size or 1

    def batch_of(self, samples: Sequence[object]) -> Any:
        batched = self.batch_size is not None or self.chooses_batches
        return self.collate(samples if batched else samples[0])


def _taken_over(loader: DataLoader[object]) -> dict[str, Any]:
    if type(loader).__iter__ is not DataLoader.__iter__ and not type(loader).__module__.startswith(
            "torchdata."):
        raise DataError(f"run.loader cannot follow the __iter__ of {type(loader).__name__}. Pass "
                        "a plain DataLoader, and wrap the result of run.loader instead.")
    given = {name: getattr(loader, name) for name in ("collate_fn", "generator", *FETCHING)}
    if isinstance(loader.dataset, IterableDataset):
        return {**given, "batch_size": loader.batch_size, "drop_last": loader.drop_last}
    if loader.batch_sampler is None:
        return {**given, "batch_size": None, "sampler": loader.sampler}
    if loader.batch_size is None:
        return {**given, "batch_sampler": loader.batch_sampler}
    return {**given, "batch_size": loader.batch_size, "drop_last": loader.drop_last,
            "sampler": loader.sampler}


def _wraps_batches(data: object, depth: int = 3) -> bool:
    """Tells whether an iterable holds a DataLoader that makes batches."""
    if isinstance(data, DataLoader):
        return data.batch_sampler is not None
    held = data[:8] if isinstance(data, (list, tuple)) else getattr(data, "__dict__", {}).values()
    return depth > 0 and any(_wraps_batches(each, depth - 1) for each in held
                             if isinstance(each, Iterable))


def _check_wrapper(data: object, given: Mapping[str, object]) -> str:
    """Refuses a stand-in for a DataLoader. Returns a doubt about another stream that holds one."""
    if "batch_size" in given or given.get("collate_fn") or not _wraps_batches(data):
        return ""
    text = (f"run.loader: {type(data).__name__} wraps a DataLoader, and each of its items counts "
            "as one sample. If they are batches, pass that DataLoader, and wrap the result of "
            "run.loader instead. Otherwise pass batch_size=1.")
    if not isinstance(data, IterableDataset) and getattr(data, "batch_sampler", None) is not None:
        raise DataError(text)
    return text


def _is_plain(sampler: object, kind: type[S]) -> TypeGuard[S]:
    return isinstance(sampler, kind) and type(sampler).__iter__ is kind.__iter__


def _understand(sampler: object, length: int) -> dict[str, Any] | None:
    """The settings that replace a sampler which takes each sample once."""
    if _is_plain(sampler, DistributedSampler) and len(cast(Sized, sampler.dataset)) == length:
        return {"shuffle": sampler.shuffle, "seed": sampler.seed, "even": sampler.drop_last}
    if _is_plain(sampler, SequentialSampler) and len(sampler) == length:
        return {"shuffle": False}
    if (_is_plain(sampler, RandomSampler) and not sampler.replacement
            and len(sampler) == len(sampler.data_source) == length):
        seed = {"seed": sampler.generator.initial_seed()} if sampler.generator else {}
        return {"shuffle": True, **seed}
    return None


def nested(sampler: object) -> Iterator[Any]:
    """A sampler and those that it wraps."""
    for _ in range(8):
        if sampler is None:
            return
        yield sampler
        sampler = getattr(sampler, "batch_sampler", getattr(sampler, "sampler", None))


def _check_chooser(chooser: object) -> None:
    if iter_is_self(chooser):
        raise DataError("run.loader: the sampler is an iterator, which can be read only once. "
                        "Pass a list, or an object whose __iter__ starts again.")
    for sampler in nested(chooser):
        if getattr(sampler, "num_replicas", getattr(sampler, "num_processes", 1)) not in (1, None):
            raise DataError(
                f"run.loader: {type(sampler).__name__} divides the data among the ranks of one "
                "site. Create it with num_replicas=1 and rank=0. The loader deals its order to "
                "the ranks of all sites.")


def iter_is_self(data: object) -> bool:
    return isinstance(data, Iterator) and not isinstance(data, IterableDataset)


def _is_stream(data: object) -> bool:
    if isinstance(data, (IterableDataset, Shards)):
        return True
    is_hugging_face_stream = hasattr(data, "num_shards") and not hasattr(data, "__len__")
    if hasattr(data, "__getitem__") and hasattr(data, "__len__") and not is_hugging_face_stream:
        return False
    if not hasattr(data, "__iter__") or iter_is_self(data):
        raise DataError(
            f"run.loader cannot read a {type(data).__name__} again after a restart. Pass a data "
            "set with __getitem__ and __len__, or an IterableDataset whose __iter__ starts again.")
    return True


def recipe_of(data: Any, batch_size: int | None, shuffle: bool | None, seed: int | None,
              default_seed: int, options: Mapping[str, object]) -> Recipe:
    unknown = sorted(set(options) - {*OPTIONS, *OWN_OPTIONS, *IGNORED})
    if unknown:
        raise TypeError(f"run.loader has no option {unknown[0]}. It takes those of DataLoader.")
    given: dict[str, Any] = {}
    if isinstance(data, DataLoader):
        given, data = _taken_over(data), data.dataset
    given.update(options)
    sampler: Any = given.get("sampler")
    batches: Any = given.get("batch_sampler")
    if batches is not None and (batch_size not in (UNSET, 1) or sampler is not None):
        raise DataError("run.loader: a batch_sampler excludes batch_size and sampler.")
    if _is_plain(batches, BatchSampler):
        given.update(batch_size=batches.batch_size, drop_last=batches.drop_last)
        sampler, batches = batches.sampler, None
    elif batch_size is not UNSET:
        given["batch_size"] = batch_size
    size = None if batches is not None else given.get("batch_size", 1)
    if size is not None and (type(size) is not int or size < 1):
        raise DataError(f"run.loader: batch_size must be a positive integer, not {size!r}.")
    is_stream = _is_stream(data)
    doubt = _check_wrapper(data, given) if is_stream else ""
    chooser = batches if batches is not None else sampler
    if is_stream and chooser is not None:
        raise DataError("run.loader: a stream has no indices, so it takes no sampler.")
    known = _understand(sampler, len(data)) if sampler is not None else None
    if known is not None:
        chooser = None
    elif chooser is not None:
        _check_chooser(chooser)
        if shuffle:
            raise DataError("run.loader: the sampler decides the order. Remove shuffle=True.")
    known, generator = known or {}, given.get("generator")
    if seed is None:
        seed = known.get("seed", generator.initial_seed() if generator else default_seed)
    shards = shards_of(data, given.get("by_shards"))
    if shards is not None:
        known = {"shuffle": shards.shuffles}
    lookahead = given.get("lookahead", LOOKAHEAD)
    if type(lookahead) is not int or lookahead < 4:
        raise DataError(f"run.loader: lookahead must be at least 4 batches, not {lookahead!r}.")
    plain = default_convert if size is None and batches is None else default_collate
    return Recipe(
        data, is_stream, size, bool(known.get("shuffle") if shuffle is None else shuffle),
        int(seed), bool(given.get("drop_last")), bool(known.get("even")), sampler, chooser,
        batches is not None, given.get("collate_fn") or plain, generator is not None,
        {name: given[name] for name in FETCHING if given.get(name) is not None}, shards,
        lookahead, doubt)


def attributes_of(recipe: Recipe, data: object, options: Mapping[str, Any]) -> dict[str, Any]:
    """Those of the DataLoader that the script has given, or would have made."""
    found: dict[str, Any] = {
        "sampler": None, "batch_sampler": None, "generator": None, "pin_memory": False,
        "pin_memory_device": "", "timeout": 0, "worker_init_fn": None, "in_order": True,
        "multiprocessing_context": None, "persistent_workers": False,
        "prefetch_factor": 2 if recipe.workers else None}
    if isinstance(data, DataLoader):
        found = {name: getattr(data, name, value) for name, value in found.items()}
    found.update({name: options[name] for name in found if options.get(name) is not None})
    if recipe.sampler is not None:
        found["sampler"] = recipe.sampler
    elif found["sampler"] is None and not recipe.is_stream:
        found["sampler"] = DistributedSampler(recipe.dataset, 1, 0, recipe.shuffle, recipe.seed)
    if recipe.batch_size and getattr(found["batch_sampler"], "batch_size", 0) != recipe.batch_size:
        found["batch_sampler"] = BatchSampler(found["sampler"], recipe.batch_size, recipe.drop_last)
    return found
