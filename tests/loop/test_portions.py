"""Sites with their own batch size or accumulation read each sample once, in equally many steps."""
import collections
import math
import random

import harness
import pytest
import torch.utils.data as tud
from readers import Host, Waits, through_json

from viaduct import Shards
from viaduct.loop.data.loader import Loader
from viaduct.loop.errors import DataError
from viaduct.loop.sync.sites import rates


class Rows(tud.IterableDataset):
    def __init__(self, count):
        self.count = count

    def __iter__(self):
        return iter(range(self.count))


class Sites:
    """shapes: by site, its ranks, its batch size, and the batches of a step."""

    def __init__(self, data, shapes):
        self.data, self.loaders, self.seen, self.open = data, {}, collections.Counter(), {}
        self.start(shapes)

    def start(self, shapes, borrows=False):
        states = {name: through_json(each.state_dict()) for name, each in self.loaders.items()}
        names = [f"{site}/{i}" for site, shape in shapes.items() for i in range(shape[0])]
        self.shapes, self.loaders = shapes, {
            name: Loader(Host(names, name), self.data, shapes[name[0]][1], collate_fn=list)
            for name in names}
        for name, loader in self.loaders.items() if states else ():
            loader.load_state_dict(states[name if name in states and not borrows else "a/0"])
            loader.regroup()
        self.begin()

    def begin(self):
        self.iterators = {name: iter(loader) for name, loader in self.loaders.items()}

    def waits(self, name, taken):
        """Takes the rest of the reader's step, unless that needs an exchange."""
        try:
            while taken[name] < self.shapes[name[0]][2] and self.loaders[name].has_next():
                batch = next(self.iterators[name])
                assert 0 < len(batch) <= self.loaders[name].batch_size
                taken[name] += 1
                self.open.setdefault(name, []).extend(batch)
        except Waits:
            return True
        return False

    def take(self):
        taken = dict.fromkeys(self.loaders, 0)
        while waiting := [name for name in taken if self.waits(name, taken)]:
            assert waiting == list(taken), "only some readers exchange"
            for loader in self.loaders.values():
                loader._host.answer = {name: each._host.said for name, each in self.loaders.items()}
        for name in filter(taken.get, taken):
            self.loaders[name].count_step(taken[name])
        return taken

    def step(self):
        taken = self.take()
        goes_on = {count / self.shapes[name[0]][2] for name, count in taken.items()}
        assert len(goes_on) == 1, "the sites' passes end in different steps"
        return goes_on.pop()

    def commit(self, without=""):
        self.loaders = {name: each for name, each in self.loaders.items() if name[0] != without}
        self.shapes = {site: shape for site, shape in self.shapes.items() if site != without}
        notes = through_json({name: each.note() for name, each in self.loaders.items()})
        for name, loader in self.loaders.items():
            loader.commit(notes)
            loader._host.readers = list(notes)
            loader.regroup()
            self.seen.update(self.open.get(name, ()))
        self.open = {}
        assert len({each.fraction() for each in self.loaders.values()}) == 1


def test_each_sample_counts_once_whatever_happens():
    for seed in range(300 if harness.FULL else 16):
        draw = random.Random(seed)

        def shape(draw=draw):
            return draw.randint(1, 2), draw.choice([2, 3, 4, 8]), draw.choice([1, 1, 2, 3])

        count = draw.randint(1100, 1200)
        shards = Shards([[first, count, 7] for first in range(7)], lambda each, _: range(*each))
        sites = Sites([Rows(count), shards, range(count), range(count)][seed % 4],
                      {site: shape() for site in "abc"[:draw.randint(2, 3)]})
        for event in draw.choices(["restart", "borrow", "lose", "come", "change", "round"], k=3):
            for _ in range(1 + (event == "round")):
                sites.step()
            sites.commit(without="b" * (event == "lose"))
            other = {"come": {"d": shape()}, "change": {"a": (sites.shapes["a"][0], *shape()[1:])}}
            if event not in ("lose", "round"):
                sites.start({**sites.shapes, **other.get(event, {})}, borrows=event == "borrow")
        for passes in (1, 2):
            while sites.step():
                sites.commit()
            assert all(next(sites.iterators[name], None) is None for name in sites.loaders)
            sites.commit()
            assert sites.seen == dict.fromkeys(range(count), passes), seed
            for loader in sites.loaders.values():
                assert loader.ledger() == {"passes": passes, "missing": 0, "duplicated": 0}, seed
            sites.begin()


def finish_pass(sites):
    while sites.step():
        sites.commit()
    assert all(next(sites.iterators[name], None) is None for name in sites.loaders)
    sites.commit()


@pytest.mark.parametrize("later_steps", [0, 1])
@pytest.mark.parametrize("shape", [(1, 2, 1), (2, 3, 2)])
@pytest.mark.parametrize("data", [range(200), Rows(200)])
def test_a_site_is_lost_after_a_resume_has_dealt_around_its_open_round(data, shape, later_steps):
    sites = Sites(data, {"a": (1, 2, 1), "b": (1, 2, 1), "c": shape})
    sites.step()
    sites.commit()
    sites.step()
    del sites.open["b/0"]       # it resumes from the checkpoint of a
    for loader in sites.loaders.values():
        loader.regroup(["b/0"])
    sites.start(sites.shapes)
    ends_round = {loader.awaits_commit for loader in sites.loaders.values()}
    for _ in range(later_steps):
        sites.step()
    sites.commit(without="c")
    finish_pass(sites)
    missing = later_steps * math.prod(shape)
    assert list(sites.seen.values()) == [1] * (200 - missing) and ends_round == {True}
    for loader in sites.loaders.values():
        assert loader.ledger() == {"passes": 1, "missing": missing, "duplicated": 0}
        assert ("samples_missing" in loader._told) == bool(missing)


@pytest.mark.parametrize("shape", [(2, 1), (4, 3)])
@pytest.mark.parametrize("data", [range(200), Rows(200)])
def test_a_resume_has_more_ranks_before_any_commit_has_shown_the_portions(data, shape):
    sites = Sites(data, {"a": (1, 4, 1), "b": (1, *shape)})
    sites.step()
    sites.loaders["b/1"] = sites.loaders["b/0"]     # whose state it gets
    sites.start({**sites.shapes, "b": (2, *shape)})
    assert all(loader.awaits_commit for loader in sites.loaders.values())
    sites.commit()
    finish_pass(sites)
    assert sites.seen == dict.fromkeys(range(200), 1)


def test_that_open_round_may_have_ended_a_pass():
    sites = Sites(range(16), {"a": (1, 4, 1), "b": (1, 4, 1)})
    sites.step()
    sites.commit()
    sites.step()
    sites.begin()
    sites.start({**sites.shapes, "a": (2, 4, 1)})
    sites.commit(without="b")
    finish_pass(sites)
    assert sites.seen == dict.fromkeys(range(16), 2)


def test_a_stream_resumes_with_a_batch_that_does_not_fill_its_columns():
    sites = Sites(Rows(400), {"a": (1, 8, 1), "b": (1, 3, 1)})
    sites.step()
    sites.commit()
    sites.start({"a": (1, 3, 3), "b": (1, 3, 1)})
    finish_pass(sites)
    assert sites.seen == dict.fromkeys(range(400), 1)


@pytest.mark.parametrize("data", [
    range(48), Rows(48), Shards([[0, 24], [24, 48]], lambda each, _: range(*each))])
def test_a_loop_that_counts_gets_the_last_batch_of_a_lost_site_in_its_next_pass(data):
    sites = Sites(data, {"a": (1, 4, 1), "b": (1, 4, 1)})
    for step in range(6):
        sites.step()
        sites.commit(without="b" * (step == 5))
    sites.iterators.clear()
    sites.loaders["a/0"].end()
    assert sites.loaders["a/0"].ledger() == {"passes": 1, "missing": 4, "duplicated": 0}
    assert not isinstance(data, range) or len(sites.loaders["a/0"]) == 13
    sites.begin()
    finish_pass(sites)
    assert sites.seen == dict.fromkeys(range(48), 2)
    assert sites.loaders["a/0"].ledger() == {"passes": 2, "missing": 0, "duplicated": 0}


@pytest.mark.parametrize("count", [56, 61, 64])
@pytest.mark.parametrize("shape", [(1, 2, 2), (1, 4, 3), (2, 3, 2)])
def test_an_accumulation_may_first_show_when_all_see_the_end_of_their_shards(count, shape):
    shards = Shards([[first, count, 4] for first in range(4)], lambda each, _: range(*each))
    sites = Sites(shards, {"a": (1, 4, 1)})
    sites.step()
    sites.commit()
    sites.start({**sites.shapes, "b": shape})
    finish_pass(sites)
    assert sites.seen == dict.fromkeys(range(count), 1)
    for loader in sites.loaders.values():
        assert loader.ledger() == {"passes": 1, "missing": 0, "duplicated": 0}


def test_a_resume_with_a_larger_batch_keeps_the_last_rows_of_the_shards():
    shards = Shards([[first, 66, 4] for first in range(4)], lambda each, _: range(*each))
    for steps in range(1, 6):
        sites = Sites(shards, {"a": (1, 8, 1), "b": (1, 2, 1)})
        for _ in range(steps):
            sites.step()
            sites.commit()
        if sites.loaders["a/0"]._book.remaining():
            break
    sites.start({"a": (1, 32, 1), "b": (1, 2, 1)})
    finish_pass(sites)
    assert sites.seen == dict.fromkeys(range(66), 1)


def test_sizes_that_first_show_at_the_end_of_a_pass_are_named():
    sites = Sites(range(12), {"a": (1, 8, 1), "b": (1, 2, 1)})
    sites.step()
    assert next(sites.iterators["a/0"], None) is None
    with pytest.raises(DataError, match="ended pass 0 in different steps"):
        sites.commit()


@pytest.mark.parametrize("steps", [0, 3, 6, 7, 8])
@pytest.mark.parametrize("shape", [(1, 2, 1), (1, 2, 3), (2, 8, 1)])
@pytest.mark.parametrize("data", [
    range(96), Shards([[first, 96, 3] for first in range(3)], lambda each, _: range(*each))])
def test_a_site_that_returns_has_its_portion_and_its_count_of_batches(data, shape, steps):
    sites = Sites(data, {"a": (1, 4, 2), "b": shape})
    for step in range(2 + steps):
        sites.step()
        sites.commit(without="b" * (step == 1))
    sites.start({**sites.shapes, "b": shape})
    loader = sites.loaders["b/0"]
    assert loader.portions == {"a": [4, 2], "b": list(shape[1:])}
    loader.take_over("a")
    assert loader.position == (2 + steps) * shape[2]
    finish_pass(sites)
    assert set(sites.seen.values()) == {1}
    assert len(sites.seen) == 96 - loader.ledger()["missing"] > 90


@pytest.mark.parametrize("shape", [(1, 4, 2), (1, 2, 2), (1, 4, 1), (1, 4, 3), (1, 16, 1)])
def test_a_new_site_gives_way_if_its_pass_would_end_in_another_step(shape):
    gave_way = []
    for steps in range(1, 12):
        sites = Sites(range(96), {"a": (1, 4, 2)})
        for _ in range(steps):
            sites.step()
            sites.commit()
        sites.start({**sites.shapes, "b": shape})
        (first, new), taken = sites.loaders.values(), dict.fromkeys(sites.loaders, 0)
        expected = new.take_over("a")
        assert not any(sites.waits(name, taken) for name in taken)
        left = new._book.remaining() if taken["b/0"] == shape[2] else None
        gave_way.append(expected.is_apart(shape[1], taken["b/0"], left))
        assert gave_way[-1] or first.has_next() == new.has_next()
    assert not any(gave_way[:7]) and any(gave_way) == (shape != (1, 4, 2))


@pytest.mark.parametrize("shape", [(1, 4, 2), (1, 1, 2), (1, 4, 1), (1, 4, 3), (1, 16, 1)])
@pytest.mark.parametrize("data", [
    Rows(96), Shards([[first, 96, 3] for first in range(3)], lambda each, _: range(*each))])
def test_a_new_site_gives_way_near_the_end_of_a_stream_or_reads_it_to_its_end(data, shape):
    gave_way = []
    for steps in range(6, 12):
        sites = Sites(data, {"a": (1, 4, 2)})
        for _ in range(steps):
            sites.step()
            sites.commit()
        sites.start({**sites.shapes, "b": shape})
        expected = sites.loaders["b/0"].take_over("a")
        taken = sites.take()
        for name in taken:
            if taken[name] < sites.shapes[name[0]][2]:
                assert next(sites.iterators[name], None) is None
        if sites.loaders["b/0"].ends_apart(expected, taken["b/0"]):
            gave_way.append(steps)
            continue
        sites.commit()
        finish_pass(sites)
        assert set(sites.seen.values()) == {1}
        assert len(sites.seen) == 96 - sites.loaders["a/0"].ledger()["missing"]
    assert 6 not in gave_way and not (gave_way and shape == (1, 4, 2))


def test_each_stage_of_a_pipeline_takes_the_rates_of_that_stage():
    def taken(stage, **told):
        groups = [{"lr": 9}]
        rates.take(groups, {name: [{"lr": rate}] for name, rate in told.items()}, stage)
        return groups[0]["lr"]

    assert [taken(stage, x=1, y=2) for stage in "xyz"] == [1, 2, 9]
    assert taken("z", x=1, y=1) == 1


def test_a_stream_whose_order_follows_the_batch_size_needs_the_same_everywhere():
    rows = Rows(99)
    rows.orders_by_batch_size = True
    sites = Sites(rows, {"a": (1, 2, 1), "b": (1, 4, 1)})
    sites.step()
    with pytest.raises(DataError, match="batch size of the stream is 4 at reader b/0"):
        sites.commit()
