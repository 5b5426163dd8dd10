"""Each sample counts once, whichever sites go and come, and a restart changes no batch."""
import collections
import json
import random

import pytest
from readers import Readers, names
from torch.utils.data import IterableDataset

from viaduct.loop.data.loader import Loader
from viaduct.loop.data.sampler import Dealer, uncut
from viaduct.loop.data.shard_formats import Shards


class Counting(IterableDataset):
    def __init__(self, size):
        self.size = size

    def __iter__(self):
        return iter(range(self.size))


def maker(kind, rng):
    size, batch = rng.randrange(150, 260), rng.choice([1, 2, 3, 5])
    options = {"batch_size": batch, "collate_fn": list}
    if kind == "indexed":
        data, options["shuffle"] = range(size), True
    elif kind == "stream":
        data = Counting(size)
    else:       # from one shard to many, of any length and also empty
        cuts = sorted(rng.randrange(size) for _ in range(rng.choice([0, 1, 3, 8, 40])))
        data = Shards(map(range, [0, *cuts], [*cuts, size]), lambda shard, seed: shard)
        options.update(shuffle=True, lookahead=rng.choice([4, 16]))
    return size, batch, lambda host: Loader(host, data, **options)


def train(make, faults, restarts):
    """Steps of several batches that cross the passes. Returns the batches that were committed."""
    readers, steps, changes = Readers(names(faults.randint(1, 5)), make), [], 0
    for step in range(25):
        if restarts and restarts.random() < 0.3:
            readers.restart()
        count = faults.randint(1, 4)
        lost = list(readers.loaders)[1:] if step and faults.random() < 0.25 else []
        lost, when, taken = lost[:faults.randint(1, 2)], faults.randint(0, count), []
        for index in range(count + 1):
            if index == when:
                readers.lose(lost)
            if index < count:
                taken.append(readers.cycle())
        readers.commit()
        steps += [(name, batch) for one in taken for name, batch in one.items() if name not in lost]
        present = list(readers.loaders)
        if faults.random() < 0.25:      # a newcomer, a site that is back, or a resume
            present = faults.sample(names(6), faults.randint(1, 6))
        if lost or present != list(readers.loaders):
            readers.regroup(present)
            changes += 1
    while (batches := readers.next()) is not None:
        steps += batches.items()
        readers.commit()
    readers.commit()
    ledgers = [loader.ledger() for loader in readers.loaders.values()]
    assert all(ledger == ledgers[0] for ledger in ledgers)
    return steps, ledgers[0], changes


@pytest.mark.parametrize("kind", ["indexed", "stream", "shards"])
def test_each_sample_once(kind, seed):
    exact = 0
    for case in range(seed * 1000, seed * 1000 + 20):
        size, batch, make = maker(kind, random.Random(case))
        steps, ledger, changes = train(make, random.Random(case), None)
        counts = collections.Counter(row for _, rows in steps for row in rows)
        assert all(1 <= len(rows) <= batch for _, rows in steps), case
        assert max(counts.values()) <= ledger["passes"], case
        assert ledger["passes"] * size - counts.total() == ledger["missing"], case
        assert ledger["duplicated"] == 0, case
        # Only a rest of fewer samples than readers may be left out.
        assert ledger["missing"] <= 5 * ledger["passes"] * (1 + bool(changes)), case
        exact += ledger["missing"] == 0
        assert train(make, random.Random(case), random.Random(-case))[:2] == (steps, ledger), case
    assert exact >= 10


def test_a_cut_leaves_the_unused_places_in_order(seed):
    rng = random.Random(seed)
    for _ in range(300):
        used = [rng.randrange(6) for _ in range(rng.randint(1, 5))]
        rest = [j for j in range(80) if j // len(used) >= used[j % len(used)]]
        assert [uncut(index, used) for index in range(len(rest))] == rest


def test_the_tail_gives_equally_many_batches_and_no_empty_one():
    for count in range(1, 6):
        for batch in range(1, 6):
            for size in range(60):
                dealer = Dealer("site/0", names(count), batch)
                dealer.begin()
                (deal,) = dealer.deals
                deal.size = size
                batches = [deal.places(index, reader) for index in range(deal.batches())
                           for reader in range(count)]
                assert all(1 <= len(places) <= batch for places in batches)
                given = size - size % count if batch == 1 or size < count else size
                assert sorted(sum(batches, [])) == list(range(given))
                if given == size:       # the length under torchrun
                    assert deal.batches() == -(-size // (count * batch))


def test_the_ledger_follows_the_notes():
    readers = Readers.of(2, range(40), batch_size=2)
    readers.cycle()
    notes = {name: loader.note() for name, loader in readers.loaders.items()}
    readers.first.commit(notes)
    readers.first.commit(notes)
    assert readers.first.ledger() == {"passes": 0, "missing": 0, "duplicated": 4}


@pytest.mark.parametrize("data", [range(10**12), Counting(10**12), Shards(range(10**4), lambda
                                  shard, seed: range(100))])
def test_the_state_does_not_grow_with_the_data(data):
    readers = Readers.of(3, data, batch_size=8)
    for count in (3, 2, 4, 3):
        for _ in range(20):
            readers.cycle()
        readers.commit()
        readers.regroup(names(count))
    readers.cycle()
    assert len(json.dumps([readers.first.state_dict(), readers.first.note()])) < 2500
