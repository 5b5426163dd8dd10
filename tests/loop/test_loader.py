"""The loader as a script sees it. DataLoader with DistributedSampler is the oracle."""
import random

import numpy
import pytest
import torch
from readers import Host, Readers, names, rows_of, through_json
from torch.utils import data as tud
from torch.utils.data import DataLoader, DistributedSampler

from viaduct.loop.data.fetching import seed_host
from viaduct.loop.data.loader import Loader
from viaduct.loop.data.shard_formats import Shards
from viaduct.loop.errors import DataError

DATA = list(range(50))


def alone(data=DATA, **options):
    return Loader(Host(), data, **{"collate_fn": list, **options})


@pytest.mark.parametrize("size,drop_last", [(48, False), (54, False), (54, True), (50, False)])
def test_readers_get_the_samples_of_distributed_sampler(size, drop_last):
    data = list(range(size))
    readers = Readers.of(3, data, batch_size=4, shuffle=True, seed=5, drop_last=drop_last)
    for epoch in range(2):
        length = len(readers.first)
        for rank, batches in enumerate(readers.whole_pass()):
            sampler = DistributedSampler(data, 3, rank, seed=5)
            sampler.set_epoch(epoch)
            oracle = list(DataLoader(data, 4, sampler=sampler, drop_last=drop_last))
            assert len(batches) == len(oracle) == length
            if size % 3:    # without the sampler's padding
                assert torch.equal(torch.cat(batches), torch.cat(oracle)[:len(data[rank::3])])
            else:
                assert all(map(torch.equal, batches, oracle))
    assert readers.first.ledger() == {"passes": 2, "missing": 0, "duplicated": 0}


@pytest.mark.parametrize("given,same_as", [
    ({"shuffle": True}, {"shuffle": True, "seed": Host.seed}),
    ({"shuffle": True, "generator": torch.Generator().manual_seed(3)},
     {"shuffle": True, "seed": 3}),
    ({"sampler": DistributedSampler(DATA, 2, 1, seed=9)}, {"shuffle": True, "seed": 9}),
    ({"sampler": DistributedSampler(DATA, 2, 1, shuffle=False)}, {}),
    ({"drop_last": True}, {"drop_last": True})])
def test_a_data_loader_is_taken_over(given, same_as):
    taken = Readers.of(3, DataLoader(DATA, 4, collate_fn=tuple, **given)).whole_pass()
    assert taken == Readers.of(3, DATA, batch_size=4, collate_fn=tuple, **same_as).whole_pass()


def test_defaults_are_those_of_data_loader():
    assert [batch.tolist() for batch in Loader(Host(), [4, 5])] == [[4], [5]]
    assert list(Loader(Host(), [4, 5], batch_size=None)) == [4, 5]
    sampler = DistributedSampler(DATA, 1, 0, drop_last=True)
    readers = Readers.of(3, DataLoader(DATA, 5, sampler=sampler))
    assert len(rows_of(readers.whole_pass())) == 48 and readers.first.ledger()["missing"] == 0


def test_samples_that_cannot_be_dealt_are_counted_and_told():
    readers = Readers.of(3, DATA, batch_size=1)
    assert len(rows_of(readers.whole_pass())) == 48
    assert readers.first.ledger() == {"passes": 1, "missing": 2, "duplicated": 0}
    assert readers.first._host.notices == ["samples_missing"]


class Buckets:
    def __iter__(self):
        batches = [DATA[first:first + size] for first, size in
                   zip([0, 3, 10, 12, 20, 30, 41], [3, 7, 2, 8, 10, 11, 9])]
        return iter(random.sample(batches, len(batches)))


@pytest.mark.parametrize("make,allowed", [
    (lambda: tud.WeightedRandomSampler([0] * 25 + [1] * 25, 60), range(25, 50)),
    (lambda: tud.RandomSampler(DATA, True, 60, generator=torch.Generator().manual_seed(1)), DATA),
    (lambda: tud.SubsetRandomSampler(range(20, 44)), range(20, 44))])
def test_other_samplers_give_one_order_that_is_dealt(make, allowed):
    def readers(count):
        return Readers(names(count), lambda host: Loader(
            host, DataLoader(DATA, 4, sampler=make(), collate_fn=list)))

    one, three = readers(1), readers(3)
    orders = [rows_of(one.whole_pass()) for _ in range(2)]
    assert orders[0] != orders[1] and len(orders[0]) == len(make())
    assert set(orders[0]) <= set(allowed)
    for order in orders:
        assert [sum(batches, []) for batches in three.whole_pass(restart_every=2)] == [
            order[rank::3] for rank in range(3)]


def test_a_batch_sampler_keeps_its_batches():
    readers = Readers.of(3, DataLoader(DATA, batch_sampler=Buckets(), collate_fn=list))
    taken = readers.whole_pass(restart_every=1)
    assert all(batch in list(Buckets()) for batches in taken for batch in batches)
    assert len(set(rows_of(taken))) == len(rows_of(taken)) == 50 - readers.first.ledger()["missing"]
    assert list(map(len, taken)) == [2, 2, 2]


class Rows(tud.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows())


@pytest.mark.parametrize("make,text", [
    (lambda rank: {"data": range(40 + rank)}, "length 4"),
    (lambda rank: {"data": DATA, "shuffle": True, "seed": rank}, "seed is"),
    (lambda rank: {"data": DATA, "batch_size": 2 + rank}, "batch_size is"),
    (lambda rank: {"data": DATA, "sampler": DATA[rank::2]}, "different orders"),
    (lambda rank: {"data": tud.Subset(DATA, DATA[rank::2])}, "different orders"),
    (lambda rank: {"data": Rows(lambda: DATA[rank::2])}, "must not divide itself by rank"),
    (lambda rank: {"data": Rows(lambda: torch.rand(9, 3, generator=torch.Generator().manual_seed(
        rank)))}, "differs between readers"),
    (lambda rank: {"data": Shards([0, 1], lambda *_: DATA[rank::2])}, "different rows"),
    (lambda rank: {"data": Shards(["a", "b"][::rank or -1], lambda *_: DATA)}, "shards' names")])
def test_readers_with_different_data_are_refused(make, text):
    readers = Readers(names(2), lambda host: Loader(host, **make(int(host.reader[-1]))))
    with pytest.raises(DataError, match=text):
        readers.cycle()
        readers.commit()


def test_rounding_of_another_cpu_is_no_difference():
    rows = torch.randn(20, 500, generator=torch.Generator().manual_seed(1))
    readers = Readers(names(2), lambda host: Loader(host, Rows(
        lambda: rows.nextafter(rows * (1 + int(host.reader[-1]))))))
    assert len(rows_of(readers.whole_pass())) == 20


def test_a_loop_on_one_rank_is_refused():
    readers = Readers.of(2, DATA, batch_size=5)
    list(readers.first)
    with pytest.raises(DataError, match="all ranks must iterate"):
        readers.commit()


@pytest.mark.parametrize("data,other", [
    (DATA, DATA[1:]), (DATA, Rows(lambda: DATA)), (Rows(lambda: DATA), Rows(lambda: DATA[::-1])),
    (Rows(lambda: DATA), Rows(lambda: DATA[:1])),
    (Shards([0], lambda *_: DATA), Shards([0], lambda *_: DATA[::-1]))])
def test_other_data_after_a_restart_are_refused(data, other):
    readers = Readers.of(1, data, batch_size=4)
    readers.cycle()
    readers.commit()
    readers.make = lambda host: Loader(host, other, batch_size=4)
    with pytest.raises(DataError, match="same data|same rows"):
        readers.restart()
        readers.cycle()


class OwnGenerator(list):
    rng = random.Random(1)

    def __iter__(self):
        return iter(self.rng.sample(DATA, 50))


def test_a_stream_that_depends_on_earlier_reads_is_refused_at_its_first_batch():
    for data in Rows(OwnGenerator), Shards([0], lambda *_: OwnGenerator()):
        with pytest.raises(DataError, match="same rows"):
            next(iter(alone(data)))


class Endless:
    def __iter__(self):
        return iter(int, 1)


class OfOneSite(list):
    num_replicas = 2


@pytest.mark.parametrize("options,text", [
    ({"data": iter(DATA)}, "again after a restart"), ({"batch_size": 0}, "positive integer"),
    ({"sampler": OwnGenerator()}, "another order each time"), ({"sampler": Endless()}, "not end"),
    ({"sampler": OfOneSite()}, "num_replicas=1"), ({"sampler": iter(DATA)}, "only once"),
    ({"sampler": [1], "shuffle": True}, "Remove shuffle"), ({"shufle": 1}, "no option shufle"),
    ({"data": Rows(list), "shuffle": True}, "cannot shuffle"),
    ({"data": Rows(list), "sampler": [1]}, "no sampler"), ({"by_shards": True}, "cannot divide")])
def test_what_cannot_work_is_refused_at_once(options, text):
    with pytest.raises((DataError, TypeError), match=text):
        alone(**options)


def test_a_break_ends_the_pass_also_for_a_restart():
    loader, restored, oracle = (alone(batch_size=5, shuffle=True) for _ in range(3))
    for index, _ in enumerate(loader):
        if index == 2:
            break
    restored.load_state_dict(loader.state_dict())
    list(oracle)
    assert list(loader) == list(restored) == list(oracle)


def test_two_loops_at_once_are_refused():
    loader = alone()
    outer = iter(loader)
    list(loader)
    with pytest.raises(DataError, match="call run.loader twice"):
        next(outer)


def test_numbers_and_length_go_on_after_a_restart():
    readers = Readers.of(2, range(40), batch_size=2)
    for _ in range(4):
        readers.cycle()
    readers.commit()
    loader = Loader(Host(names(1), "site/0"), range(40), batch_size=4)    # other ranks and batch
    loader.load_state_dict(readers.first.state_dict())
    loader.regroup()
    numbered = [(index, len(loader), batch.tolist()) for index, batch in loader.enumerate()]
    assert numbered == [(i, 10, list(range(4 * i, 4 * i + 4))) for i in range(4, 10)]
    assert loader.samples == 24


def test_validation_does_not_make_up_for_a_lost_site():
    for data in DATA, Shards([DATA[:25], DATA[25:]], lambda shard, seed: shard):
        readers = Readers.of(2, data, batch_size=5, collate_fn=list)
        readers.begin()
        while readers.next():
            pass
        readers.iterators = {}
        readers.lose(["site/1"])
        readers.commit()
        readers.regroup(["site/0"])
        assert sorted(rows_of(readers.whole_pass())) == DATA
        assert readers.first.ledger()["missing"] == 25


def test_a_batch_that_was_taken_ahead_is_not_dealt_again():
    readers = Readers.of(2, DATA, batch_size=5, collate_fn=list)
    rows = sum(readers.cycle().values(), [])
    readers.commit()
    rows += readers.cycle()["site/0"]
    readers.regroup(["site/0"])
    assert sorted(rows + rows_of([readers.iterators["site/0"]])) == DATA


def noise():
    return random.random() + numpy.random.rand() + torch.rand(()).item()


class Augmented(tud.Dataset):
    def __len__(self):
        return 6

    def __getitem__(self, index):
        return index + noise() / 4


def noisy_collate(rows):
    return [*rows, noise()]


def by_generator(loader):
    def forever():
        while True:
            yield from loader
    batches = forever()
    return lambda step: next(batches)


def by_exception(loader):
    held = [iter(loader)]

    def take(step):
        try:
            return next(held[0])
        except StopIteration:
            held[0] = iter(loader)
            return next(held[0])
    return take


def by_count(loader):
    held = [iter(loader)]

    def take(step):
        if step and step % 3 == 0:
            held[0] = iter(loader)
        return next(held[0])
    return take


def steps(data, workers, style, seal=None):
    """A loop by steps. Returns each step's seal and numbers."""
    seed_host(1)
    loader = Loader(Host(), data, batch_size=2, num_workers=workers, collate_fn=noisy_collate)
    take, log = style(loader), []
    if seal:
        loader.load_state_dict(seal[1])
        random.setstate(seal[2]), numpy.random.set_state(seal[3]), torch.set_rng_state(seal[4])
    for step in range(seal[0] if seal else 0, 7):
        sealed = (step, through_json(loader.state_dict()), random.getstate(),
                  numpy.random.get_state(), torch.get_rng_state())
        log.append((sealed, (take(step), noise())))
        loader.commit({"a/0": loader.note()})
    return log


NOISY = {"indexed": Augmented(), "stream": Rows(lambda: (i + noise() / 4 for i in range(6))),
         "shards": Shards([0, 3], lambda first, seed: (first + i + noise() / 4 for i in range(3)))}


@pytest.mark.parametrize("kind", NOISY)
@pytest.mark.parametrize("workers,style", [(0, by_generator), (0, by_exception), (0, by_count),
                                           (2, by_generator)])
def test_a_restart_changes_no_random_number(kind, workers, style):
    log = steps(NOISY[kind], workers, style)
    numbers = [drawn for _, drawn in log]
    rows = [row for batch, _ in numbers[:6] for row in batch[:2]]
    assert sorted(map(int, rows)) == sorted(2 * list(range(6))) and len(set(rows)) == 12
    for step in (3, 4) if workers else range(7):
        assert [drawn for _, drawn in steps(NOISY[kind], workers, style, log[step][0])] == (
            numbers[step:]), step


def test_without_workers_the_draws_are_those_of_data_loader():
    def drawn(loader):
        seed_host(1)
        return [(batch, noise()) for _ in range(2) for batch in loader]

    options = {"batch_size": 4, "collate_fn": noisy_collate}
    oracle = drawn(DataLoader(Augmented(), **options))
    assert drawn(Loader(Host(), Augmented(), **options)) == oracle


def test_the_boundary_comes_before_the_draws_and_may_regroup():
    events = []

    class Regroups(Host):
        def boundary(self):
            events.append(loader.state_dict()["position"])
            if len(events) == 1:
                self.readers = ["a/0"]
                loader.regroup()

    loader = Loader(Regroups(["a/0", "b/0"]), range(4), batch_size=2, collate_fn=events.append)
    list(loader)
    assert events == [0, [0, 1], 1, [2, 3]]


def test_workers_draw_by_position():
    def drawn(**options):
        loader = alone(Augmented(), batch_size=2, **options)
        return list(loader) + list(loader)

    assert drawn(num_workers=1) == drawn(num_workers=2, persistent_workers=True, prefetch_factor=4)


class Prefetcher:
    def __init__(self, loader):
        self.loader = loader

    def __iter__(self):
        return iter(self.loader)


def test_a_stand_in_for_a_loader_is_refused():
    wrapped = Prefetcher(DataLoader(DATA, 5))
    vars(wrapped).update(vars(wrapped.loader))      # as Fabric does
    with pytest.raises(DataError, match="Prefetcher wraps a DataLoader"):
        Loader(Host(), wrapped)
    for options in {"batch_size": None}, {"collate_fn": lambda rows: rows[0]}:
        assert next(iter(Loader(host := Host(), wrapped, **options))).tolist() == DATA[:5]
        assert not host.notices


def test_another_wrapper_of_batches_works_with_a_notice():
    wrapped = Prefetcher(DataLoader(DATA, 5))
    for data in wrapped, Prefetcher(wrapped):
        assert next(iter(Loader(host := Host(), data))).tolist() == [DATA[:5]]
        assert "loader_wrapped" in str(host.notices)
    Loader(host := Host(), Prefetcher([wrapped]))
    assert "loader_wrapped" in str(host.notices)
    for data in Prefetcher(DATA), Prefetcher(DataLoader(DATA, None)):
        assert next(iter(Loader(host := Host(), data))).tolist() == [0]
        assert not host.notices
