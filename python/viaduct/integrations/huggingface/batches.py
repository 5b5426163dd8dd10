"""Prepared data loaders that divide their samples among the ranks of all sites."""
from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any

import torch
from accelerate.data_loader import DataLoaderStateMixin, get_sampler, prepare_data_loader
from accelerate.state import GradientState
from accelerate.utils import send_to_device
from torch.utils.data import DataLoader, IterableDataset

from ... import Sources
from ...adapter import SourceError, is_read_by_shards
from ..world import World
from .order import Order

if TYPE_CHECKING:
    from accelerate import DataLoaderConfiguration

ENDLESS = 2**40     # batches: the run says when a pass is over
# The options of a DataLoader that do not choose its samples.
PASSED_ON = ("collate_fn", "generator", "num_workers", "pin_memory", "worker_init_fn", "timeout",
             "multiprocessing_context", "prefetch_factor", "persistent_workers")


class _Dealt(IterableDataset[Any]):
    """A stream, reordered so that rank r gets its r-th batch from run.loader."""

    orders_by_batch_size = True     # so run.loader demands the same at all sites

    def __init__(self, rows: Iterable[object], batch_size: int, size: int) -> None:
        self._rows, self._batch_size, self._size = rows, batch_size, size

    def set_epoch(self, number: int) -> None:
        if hasattr(self._rows, "set_epoch"):
            self._rows.set_epoch(number)

    def __iter__(self) -> Iterator[Any]:
        rows, step = iter(self._rows), self._batch_size * self._size
        while len(group := list(itertools.islice(rows, step))) == step:
            for row in range(self._batch_size):
                yield from group[row::self._batch_size]
        yield from group


class _SizedDealt(_Dealt):
    def __len__(self) -> int:
        return len(self._rows)  # type: ignore[arg-type]


class Prepared(DataLoaderStateMixin):  # type: ignore[misc]
    """What accelerator.accumulate() and gather_for_metrics() ask of a loader."""

    def __init__(self, world: World, loader: DataLoader[object], config: DataLoaderConfiguration,
                 device: torch.device | None) -> None:
        """device: None leaves the batches where they are."""
        self._world, self.base_dataloader, self._config = world, loader, config
        self._device, self._drop_last = device, loader.drop_last
        self.gradient_state = GradientState()
        self.dataset, self.batch_size = loader.dataset, loader.batch_size
        self.collate_fn: Callable[..., object] = loader.collate_fn
        self.is_stream = isinstance(loader.dataset, IterableDataset)
        self._is_accelerate_prepared = True

    def __getattr__(self, name: str) -> Any:
        """The sampler and the other settings."""
        if name == "base_dataloader":
            raise AttributeError(name)
        return getattr(self.base_dataloader, name)

    @property
    def rank_batch_size(self) -> int | None:
        size = self.batch_size
        return size // self._world.planned_size if size and self._config.split_batches else size

    @property
    def total_batch_size(self) -> int | None:
        return self.rank_batch_size and self.rank_batch_size * self._world.size

    @property
    def total_dataset_length(self) -> int:
        return len(self.dataset)  # type: ignore[arg-type]

    def set_epoch(self, _number: int) -> None:
        """The run counts the passes."""

    def _stream_length(self, size: int) -> int:
        batches, rest = divmod(self.total_dataset_length, (self.rank_batch_size or 1) * size)
        return batches + (rest > 0 and not self._drop_last)

    def _placed(self, batch: object) -> Any:
        if self._device is None:
            return batch
        return send_to_device(batch, self._device, non_blocking=self._config.non_blocking)


class Training(Prepared):
    """Its passes are the run's. The length is that for the ranks of the spec, like the schedule."""

    def __init__(self, world: World, loader: DataLoader[object], config: DataLoaderConfiguration,
                 device: torch.device | None) -> None:
        super().__init__(world, loader, config, device)
        self.order = None if self.is_stream else Order(world, loader, config)
        self._told = False

    def __len__(self) -> int:
        size = self._world.planned_size
        return self.order.batch_count(size) if self.order is not None else self._stream_length(size)

    def attach(self) -> None:
        """After the join. It makes `loader`."""
        run, given = self._world.run, self.base_dataloader
        options = {name: getattr(given, name) for name in PASSED_ON}
        data: Any = self.dataset
        if isinstance(data, Sources):
            del options["generator"]
            self.loader = run.sources(
                data.openers, self.rank_batch_size or 0, data.shuffle, data.seed,
                epoch_batches=len(self) if data.epoch_samples else ENDLESS,
                shareable=data.shareable, **options)
            return
        if self._world.has_sources:
            raise SourceError("the spec has data.sources, so the training set must be "
                              "viaduct.Sources(...). See docs/manual/data.md.")
        if self.order is None:
            if self.rank_batch_size and not is_read_by_shards(data):
                kind = _SizedDealt if hasattr(data, "__len__") else _Dealt
                data = kind(data, self.rank_batch_size, self._world.planned_size)
            options.update(batch_size=self.rank_batch_size, drop_last=given.drop_last)
        elif self.order.batch_size:
            options.update(batch_size=self.order.batch_size, sampler=self.order)
        else:
            options.update(batch_sampler=self.order)
        self.loader = run.loader(data, **options)
        run.state["order"] = self.order

    def __iter__(self) -> Iterator[Any]:
        hooks, batches = self._world.hooks, iter(self.loader)
        if self.order is not None and not hooks.restoring:
            self.order.begin()
            if (count := self.order.repeated()) and not self._told and (
                    self._world.run.step == 0 or hooks.epochs_read is not None):
                self._told = True
                hooks.notice("samples_repeated", (
                    f"As under torchrun, Accelerate repeats {count} samples in each pass to fill "
                    "the last batches. The report counts them as duplicated."))
        self.begin()
        try:
            for batch in batches:
                self._world.new_batch()
                self.end_of_dataloader = not self.loader.has_next()
                if self.end_of_dataloader and self.order is not None:
                    self.order.count_filling()
                yield self._placed(batch)
        finally:
            self._world.in_pass = False
            self.end()


class Evaluation(Prepared):
    """Each pass is divided among the ranks that are there at its start."""

    _made: tuple[Any, Any] = None, None

    def _shard(self, size: int, rank: int) -> Any:
        config = self._config
        if self._made[0] != (size, rank):
            self._made = (size, rank), prepare_data_loader(
                self.base_dataloader, self._device, num_processes=size, process_index=rank,
                split_batches=config.split_batches, put_on_device=self._device is not None,
                dispatch_batches=False, even_batches=config.even_batches,
                non_blocking=config.non_blocking)
        return self._made[1]

    def __len__(self) -> int:
        return self.length(self._world.size, self._world.rank)

    def length(self, size: int, rank: int) -> int:
        if self.is_stream:
            return self._stream_length(size)
        with torch.random.fork_rng(devices=[]):
            return len(self._shard(size, rank))

    def __iter__(self) -> Iterator[Any]:
        return self._stream() if self.is_stream else self._indexed()

    def _indexed(self) -> Iterator[Any]:
        sampler: Any = get_sampler(self.base_dataloader)
        if not hasattr(sampler, "generator"):
            yield from self._shard(self._world.size, self._world.rank)
            return
        # The shares must be parts of one order, which a restart repeats.
        step = self._world.run.step if self._world.joined else 0
        kept, sampler.generator = sampler.generator, torch.Generator().manual_seed(step)
        try:
            yield from self._shard(self._world.size, self._world.rank)
        finally:
            sampler.generator = kept

    def _stream(self) -> Iterator[Any]:
        """Each rank reads all rows. The last batches are filled, and `remainder` tells how far."""
        count, size, rank = self.rank_batch_size or 1, self._world.size, self._world.rank
        torch.empty((), dtype=torch.int64).random_()        # as a DataLoader does
        rows, step = iter(self.dataset), count * size
        group = list(itertools.islice(rows, step))
        first = group
        self.begin()
        try:
            while len(group) >= (step if self._drop_last else 1):
                following = list(itertools.islice(rows, step))
                self.end_of_dataloader = len(following) < (step if self._drop_last else 1)
                self.remainder = len(group) % step
                if size > 1:
                    group = [*group, *itertools.islice(itertools.cycle(first), step - len(group))]
                mine = group[rank * count:(rank + 1) * count]
                yield self._placed(self.collate_fn(mine if self.batch_size else mine[0]))
                group = following
        finally:
            self.end()
