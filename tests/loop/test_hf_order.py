"""The adapters' order of samples against Accelerate's own loaders."""
import itertools
import types

import pytest
import torch
from accelerate import DataLoaderConfiguration, PartialState
from accelerate.data_loader import prepare_data_loader
from torch.utils.data import DataLoader, WeightedRandomSampler

from viaduct.integrations.huggingface.order import Order

LOADERS = {
    "in order": lambda n: {"batch_size": 6},
    "shuffled": lambda n: {"batch_size": 6, "shuffle": True},
    "dropping": lambda n: {"batch_size": 6, "shuffle": True, "drop_last": True},
    "generator": lambda n: {"batch_size": 6, "shuffle": True,
                            "generator": torch.Generator().manual_seed(3)},
    "weighted": lambda n: {"batch_size": 6, "sampler": WeightedRandomSampler(range(1, n + 1), n)},
    "uneven": lambda n: {"batch_sampler": [list(range(i, min(i + 1 + i % 4, n)))
                                           for i in range(0, n, 3)]},
}


def theirs(make, size, rank, config):
    torch.manual_seed(5)
    loader = prepare_data_loader(
        make(), num_processes=size, process_index=rank, split_batches=config.split_batches,
        use_seedable_sampler=config.use_seedable_sampler, data_seed=config.data_seed)
    return [[batch.tolist() for batch in loader] for _ in range(3)]


def ours(make, size, config):
    """By pass and rank, dealt as run.loader deals. Each pass comes from a restored state."""
    world = types.SimpleNamespace(planned_size=size, exchange=lambda data: [data],
                                  run=types.SimpleNamespace(world_size=size))
    torch.manual_seed(5)
    loader = make()
    order, passes = Order(world, loader, config), []
    for _ in range(3):
        if not loader.generator:
            torch.empty((), dtype=torch.int64).random_()        # as run.loader does
        order.begin()
        with torch.random.fork_rng():
            restored = Order(world, make(), config)
        restored.load_state_dict(order.state_dict())
        units, count = list(restored), order.batch_size
        assert len(units) == len(order)
        shares = [units[rank::size] for rank in range(size)]
        passes.append([[share[i:i + count] for i in range(0, len(share), count)] if count else share
                       for share in shares])
    return passes


@pytest.mark.parametrize("name", LOADERS)
def test_each_rank_gets_the_batches_of_accelerate(name):
    PartialState(cpu=True)
    for length, size, seedable, splits in itertools.product((20, 36, 53), (1, 2, 3), *[(0, 1)] * 2):
        if splits and name == "uneven":
            continue
        config = DataLoaderConfiguration(split_batches=splits, use_seedable_sampler=seedable,
                                         data_seed=11 if length == 20 else None)

        def make(length=length):
            return DataLoader(range(length), **LOADERS[name](length))

        found = ours(make, size, config)
        for rank in range(size):
            assert [each[rank] for each in found] == theirs(make, size, rank, config), (
                length, size, seedable, splits)
