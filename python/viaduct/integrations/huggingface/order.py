"""The order in which Accelerate gives samples to its processes, as a sampler for run.loader."""
from __future__ import annotations

import base64
import itertools
import json
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, TypedDict

import torch
from accelerate.data_loader import BatchSamplerShard, SeedableRandomSampler
from torch.utils.data import BatchSampler, DataLoader, RandomSampler

from ..adapt import OR_TORCHRUN
from ..torch_objects import bytes_of, nested
from ..world import World

if TYPE_CHECKING:
    from accelerate import DataLoaderConfiguration

KEPT_PASSES = 3     # what a lost site left of a pass is read in the next one


class _Later(TypedDict, total=False):
    filled: list[int]       # samples, and the newest pass that they include


class Saved(_Later):
    passes: dict[int, list[Any]]        # ranks, seed, the generators' states, and the batch size
    begun: int
    generators: list[torch.Tensor | None]


def _state(text: str) -> torch.Tensor:
    return torch.frombuffer(bytearray(base64.b64decode(text)), dtype=torch.uint8)


class Order:
    """run.loader gives unit j to rank j mod W, and Accelerate gives batch j to that rank.

    A pass follows from the first rank's generators at its start, which the state keeps.
    """

    def __init__(self, world: World, loader: DataLoader[object],
                 config: DataLoaderConfiguration) -> None:
        self._world, self._config, self._loader_generator = world, config, loader.generator
        batches: Any = loader.batch_sampler
        if batches is None or isinstance(loader.sampler, BatchSampler):
            raise ValueError("the training DataLoader has batch_size=None, so Viaduct cannot deal "
                             "its batches. Give it a batch_size or a batch_sampler." + OR_TORCHRUN)
        is_plain = type(batches) is BatchSampler
        sampler = getattr(batches, "sampler", None)
        if is_plain and config.use_seedable_sampler and isinstance(sampler, RandomSampler):
            sampler = SeedableRandomSampler(
                sampler.data_source, sampler.replacement, sampler.num_samples,
                data_seed=config.data_seed)
            batches = BatchSampler(sampler, batches.batch_size, batches.drop_last)
        elif not config.use_seedable_sampler and world.planned_size > 1:
            give_generator(sampler)
        if any(getattr(each, "num_replicas", 1) > 1 for each in nested(batches)):
            raise ValueError("the training DataLoader has a DistributedSampler, and prepare() "
                             "would divide its share once more. Use shuffle=True instead."
                             + OR_TORCHRUN)
        self._batches: Any = batches
        self._generator = None if isinstance(sampler, SeedableRandomSampler) else getattr(
            sampler, "generator", None)
        self._seedable = sampler if isinstance(sampler, SeedableRandomSampler) else None
        #: Of one rank. None: the units are whole batches.
        self.batch_size: int | None = None
        if is_plain and (config.even_batches or batches.drop_last):
            self.batch_size = batches.batch_size // (
                world.planned_size if config.split_batches else 1)
        elif config.split_batches:
            raise ValueError("split_batches=True needs a DataLoader with batch_size, and "
                             "even_batches=True. Or divide the batch size yourself." + OR_TORCHRUN)
        self._shard(world.planned_size, 0, planned=True)        # it checks the batch size
        self._passes: dict[int, list[Any]] = {}
        self._begun, self._number = 0, 0
        self.filling_samples, self._filled_pass = 0, 0      # the ledger counts them as duplicated

    @property
    def undealt(self) -> Any:
        """The script's batch sampler, for a loop that is not Accelerate's."""
        return self._batches

    def _shard(self, size: int, rank: int, planned: bool = False) -> Any:
        batches, splits = self._batches, self._config.split_batches
        if splits and not planned and self.batch_size:      # a rank keeps its batch size
            batches = BatchSampler(batches.sampler, self.batch_size * size, batches.drop_last)
        if size == 1:
            return batches
        return BatchSamplerShard(batches, size, rank, splits, self._config.even_batches)

    def batch_count(self, size: int) -> int:
        """Of each of so many ranks in a pass."""
        first, last = (len(self._shard(size, rank)) for rank in (0, size - 1))
        if first != last:
            raise ValueError("with even_batches=False some ranks would have one batch more than "
                             "others. Set even_batches=True, or drop_last=True." + OR_TORCHRUN)
        return first

    def _generators(self) -> list[Any]:
        return [torch.default_generator, *filter(None, [self._generator])]

    def begin(self) -> None:
        """Collective. Draws what Accelerate's loader draws at the start of a pass."""
        if self._loader_generator:
            torch.empty((), dtype=torch.int64).random_(generator=self._loader_generator)
        states = [base64.b64encode(bytes_of(each.get_state())).decode()
                  for each in self._generators()]
        seed = self._seedable.initial_seed if self._seedable else None
        mine = json.dumps([seed, *states, self.batch_size]).encode()
        told = list(map(json.loads, self._world.exchange(mine)))
        seed, *states, batch = told[0]
        # Sites with their own batch sizes need no filling: run.loader shortens the last batches.
        fills = all(each[-1] == batch for each in told) or self._batches.drop_last
        size = self._world.run.world_size if fills else 1
        self._passes[self._begun] = [size, seed, states, batch]
        self._passes.pop(self._begun - KEPT_PASSES, None)
        self.set_epoch(self._begun)
        self._begun += 1
        if not self._seedable:
            if self._generator:
                self._generator.set_state(_state(states[1]))
            self._list()

    def set_epoch(self, number: int) -> None:
        self._number = number

    def _list(self) -> list[list[Any]]:
        for each in nested(self._batches):
            if hasattr(each, "set_epoch"):
                each.set_epoch(self._number)
        return [list(batch) for batch in self._of_pass()]

    def _batch(self) -> int:
        """The first rank's at the start of the pass: sites with their own must have one order."""
        return int([*self._passes.get(self._number, ())[3:], self.batch_size][0] or 0)

    def _of_pass(self) -> Any:
        batches = self._batches
        if self.batch_size in (None, self._batch()):
            return batches
        return BatchSampler(batches.sampler, batches.batch_size * self._batch() // self.batch_size,
                            batches.drop_last)

    def _size(self) -> int:
        known = self._passes.get(self._number)
        return known[0] if known else self._world.run.world_size

    def __iter__(self) -> Iterator[Any]:
        # run.loader and the export look at the order before a pass has begun.
        size, seed, states = self._passes.get(self._number, (self._size(), None, []))[:3]
        if self._seedable and seed is not None:
            self._seedable.initial_seed = seed
        kept = [(each, each.get_state()) for each in self._generators()]
        for (generator, _), state in zip(kept, states):
            generator.set_state(_state(state))
        listed = self._list()
        for generator, own in kept:
            generator.set_state(own)
        return self._dealt(listed, size)

    def _dealt(self, listed: list[list[object]], size: int) -> Iterator[Any]:
        drops = getattr(self._batches, "drop_last", False)
        if self.batch_size is None:
            whole: Any = _Listed(listed, getattr(self._batches, "batch_size", None), drops)
            shards = [BatchSamplerShard(whole, size, rank, False, self._config.even_batches)
                      for rank in range(size)] if size > 1 else [listed]
            return (batch for step in zip(*shards) for batch in step)
        samples = [index for batch in listed for index in batch]
        rows = self._batch()
        step = rows * size
        if drops:
            del samples[len(samples) - len(samples) % step:]
        elif size > 1:      # Accelerate fills the last batches with the first samples
            samples += itertools.islice(itertools.cycle(samples[:step]), -len(samples) % step)
        return (samples[first + rank * rows + row]
                for first in range(0, len(samples), step)
                for row in range(min(rows, len(samples) - first))
                for rank in range(size))

    def repeated(self) -> int:
        """Samples that a pass has twice, to fill its last batches."""
        size = self._size()
        if self.batch_size is None or self._batches.drop_last or size == 1:
            return 0
        return -len(self._batches.sampler) % (self._batch() * size)

    def count_filling(self) -> None:
        """With the last batch of a pass. After the loss of a site, another may follow."""
        if self._filled_pass < self._begun:
            self.filling_samples += self.repeated()
            self._filled_pass = self._begun

    def __len__(self) -> int:
        size = self._size()
        if self.batch_size is None:
            return self.batch_count(size) * size
        count = len(self._batches.sampler)
        if self._batches.drop_last:
            count = len(self._of_pass()) * self._of_pass().batch_size
            return count - count % (self._batch() * size)  # type: ignore[no-any-return]
        return count + self.repeated()

    @property
    def first_values(self) -> dict[str, Any]:
        """What a resume compares with the saved run."""
        own = self._seedable.initial_seed if self._seedable else None
        return {"data_seed": self._passes.get(self._begun - 1, [0, own])[1],
                "generator": self._loader_generator}

    @first_values.setter
    def first_values(self, values: dict[str, Any]) -> None:
        """Without data_seed, each rank may have a seed of its own."""
        newest = self._passes.get(self._begun - 1)
        if self._seedable and newest and self._config.data_seed is not None:
            self._seedable.initial_seed = newest[1] = values["data_seed"]

    def state_dict(self) -> Saved:
        own = [each and each.get_state() for each in (self._generator, self._loader_generator)]
        return {"passes": dict(self._passes), "begun": self._begun, "generators": own,
                "filled": [self.filling_samples, self._filled_pass]}

    def load_state_dict(self, state: Saved) -> None:
        self._passes, self._begun = dict(state["passes"]), state["begun"]
        self.filling_samples, self._filled_pass = state.get("filled", (0, 0))
        self._number = max(self._begun - 1, 0)
        for generator, own in zip((self._generator, self._loader_generator), state["generators"]):
            if generator and own is not None:
                generator.set_state(own)


class _Listed(list):  # type: ignore[type-arg]
    """Batches with the attributes of the sampler that made them."""

    def __init__(self, batches: list[list[object]], batch_size: int | None,
                 drop_last: bool) -> None:
        super().__init__(map(list, batches))
        self.batch_size, self.drop_last = batch_size, drop_last


def give_generator(sampler: object) -> None:
    """As prepare() does with several processes, so that they can shuffle alike."""
    if hasattr(sampler, "generator") and sampler.generator is None:
        seed = int(torch.empty((), dtype=torch.int64).random_())
        sampler.generator = torch.Generator().manual_seed(seed)
