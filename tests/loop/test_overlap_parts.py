"""The codec top-k, also with damaged codes, and loaders whose commits come late."""
import collections
import math
import random

import pytest
import readers
import torch
from loop import overlap_runs

import viaduct
from viaduct.common.local_steps.late_outer import LateOuter
from viaduct.common.native import topk
from viaduct.common.settings import LocalSteps, Settings


def encoded(values, density):
    """The code, and what it sends."""
    code, sent = torch.full((topk.words(len(values), density),), float("nan")), values.clone()
    topk.encode(sent, density, code)
    return code, sent


def decoded(code, elements, density):
    total = torch.zeros(elements)
    topk.add_decoded(code, density, 1.0, total)
    return total


@pytest.mark.parametrize("density", [1e-9, 1 / 32, 0.1, 0.25])
@pytest.mark.parametrize("elements", [1, 7, 4096, 4097, 10_001])
def test_each_group_keeps_its_largest_elements(seed, elements, density):
    generator = torch.Generator().manual_seed(seed)
    sizes = (torch.randperm(elements, generator=generator) + 1) / 1024
    signs = torch.randint(2, (elements,), generator=generator) * 2 - 1
    for values in (sizes * signs, sizes * signs * (torch.arange(elements) % 500 == 3),
                   sizes.ceil() * signs, (1 + sizes / 8192) * signs):     # one bit apart
        code, sent = encoded(values, density)
        width = math.ceil(elements / math.ceil(elements / 4096))
        groups = torch.cat([values, torch.zeros(-elements % width)]).split(width)
        wanted = torch.cat([overlap_runs.two_bits(group, density) for group in groups])[:elements]
        assert torch.equal(sent, wanted) and torch.equal(decoded(code, elements, density), wanted)


@pytest.mark.parametrize(("density", "times"), [(1 / 4, 21), (1 / 8, 36), (1 / 32, 108),
                                                (1 / 128, 315)])
def test_codes_are_as_small_as_the_manual_says(density, times):
    assert round((1 << 22) / topk.words(1 << 22, density)) == times


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), -float("inf")])
def test_a_value_that_is_not_finite_arrives(bad):
    values = torch.arange(100.0)
    values[17] = bad
    assert not decoded(encoded(values, 0.1)[0], 100, 0.1)[17].isfinite()


def test_a_damaged_code_is_refused_or_stays_within_its_limits(seed):
    draws, outcomes = random.Random(seed), collections.Counter()
    generator = torch.Generator().manual_seed(seed)
    sound = [(encoded(torch.randn(n, generator=generator), 0.01)[0], n) for n in (5, 300, 8193)]
    for _ in range(1500):
        code, elements = draws.choice(sound)
        data = code.clone().view(torch.uint8)
        for _ in range(draws.choice([1, 1, 2, 50])):
            data[draws.randrange(len(data))] ^= 1 << draws.randrange(8)
        words = draws.choice([len(code)] * 8 + [0, len(code) - 1, len(code) + 1])
        try:
            total = decoded(data.view(torch.float32).repeat(2)[:words], elements, 0.01)
        except ValueError as why:
            outcomes[" ".join(str(why).split()[:3])] += 1
        else:
            outcomes["taken"] += 1
            assert words == len(code)
            assert total.count_nonzero() <= decoded(code, elements, 0.01).count_nonzero()
    assert set(outcomes) == {"its length does", "taken", "it has a", "it has too", "its places are"}


def test_with_overlap_a_site_keeps_what_it_has_not_sent_and_sends_it_later():
    settings = Settings(local=LocalSteps(4, 0, 1.0, 0.0), overlap=3, density=0.25)
    weight, learned = torch.zeros(4, requires_grad=True), torch.tensor([1.0, -4, 2, 3])
    outer = LateOuter(settings, {"w": weight})
    outer.track(["w"])
    weight.data += learned
    for rounds in range(1, 5):
        residual = outer.depart(trains_on=True, coded=True)["w"]
        sent = encoded(residual, 0.25)[1]
        residual -= sent
        outer.steps = 3
        outer.apply({"w": sent}, last=False)
        waited = torch.tensor([3, 0, 2, 1]).clamp(max=rounds)
        torch.testing.assert_close(weight.data, learned * 0.98 ** waited)
        assert outer.common["w"].count_nonzero() == rounds
    assert torch.equal(outer.common["w"], weight)


@pytest.mark.parametrize("in_flight", [False, True])
def test_a_long_pass_ends_with_the_mean_of_the_weights_also_at_a_follower(in_flight):
    settings = Settings(local=LocalSteps(10, 0, 0.7, 0.6), overlap=5, ends_in_mean=True)
    weights = [torch.zeros(4, requires_grad=True) for _ in range(3)]
    *sites, follower = (LateOuter(settings, {"w": each}) for each in weights)

    def train(steps):
        for index, outer in enumerate(sites):
            outer.track(["w"])
            outer.steps += steps
            weights[index].data += torch.arange(4.0) ** (index + 1)
        return (weights[0] + weights[1]).detach() / 2

    def merge(overlap, plain):
        follower.room_for(["w"])
        follower.skip_round(sites[0].steps)
        mean = sum(outer.depart(bool(overlap), False)["w"] for outer in sites) / 2
        reached = train(overlap) if overlap else None
        follower.apply({"w": mean.clone()}, False, plain and not overlap)
        for outer in sites:
            outer.apply({"w": mean.clone()}, False, plain)
        return reached

    train(10)
    merge(5, plain=False)
    expected = train(5)
    if in_flight:
        expected = merge(2, plain=True)
    merge(0, plain=True)
    torch.testing.assert_close(weights[0].data, expected)
    assert all(torch.equal(weights[0], each) for each in weights)
    sites[0].passes = 2
    follower.load_state_dict(sites[0].state_dict())
    assert [follower.wants_mean(step, False) for step in (119, 120)] == [False, True]
    assert follower.wants_mean(30, is_last=True)
    assert not LateOuter(settings._replace(ends_in_mean=False), {}).wants_mean(120, True)


def test_an_outer_step_in_parts_gives_the_same_bits(monkeypatch):
    change, found = torch.randn(37, 41), []
    for most in (7, 1 << 20):
        monkeypatch.setattr("viaduct.common.local_steps.tensor_lists.CACHED_ELEMENTS", most)
        weights = {"w": torch.ones(37, 41), "transposed": torch.ones(41, 37).T}
        outer = LateOuter(Settings(local=LocalSteps(4, 0, 0.7, 0.6)),
                          {name: each.requires_grad_() for name, each in weights.items()})
        outer.track(weights)
        for _ in range(3):
            outer.apply({name: change.clone() for name in weights}, last=False)
        found += weights.values()
    assert all(torch.equal(each, found[-1]) for each in found) and found[-1].ne(1).any()


def test_a_pass_that_ends_right_after_a_departure_leaves_the_common_weights():
    settings = Settings(local=LocalSteps(4, 0, 1.0, 0.0), overlap=3, density=0.25)
    weight = torch.zeros(4, requires_grad=True)
    outer = LateOuter(settings, {"w": weight})
    outer.track(["w"])
    weight.data += 1
    unsent = outer.depart(trains_on=True, coded=True)["w"]
    outer.apply({"w": torch.zeros(4)}, last=False)
    assert not outer.is_open and torch.equal(weight, outer.common["w"]) and unsent.eq(-1).all()


def test_a_parameter_keeps_its_residual_while_it_trains_and_rests_when_frozen():
    settings = Settings(local=LocalSteps(1, 0, 1.0, 0.0), density=0.25)
    weight = torch.zeros(4)     # as in a GAN, it requires no gradient between the steps
    outer, residuals = LateOuter(settings, {"w": weight}), []
    for trains in (True, True, False):
        if trains:
            outer.track(["w"])
            weight -= 1
        sealed, outer = outer.state_dict(), LateOuter(settings, {"w": weight})
        outer.load_state_dict(sealed)
        residuals.append(outer.depart(trains_on=False, coded=True)["w"][0].item())
        outer.apply({"w": torch.zeros(4)}, last=False)
    assert residuals == pytest.approx([1, 1.95, 0])


def test_the_change_of_a_bf16_weight_that_only_another_site_trains_is_not_rounded(monkeypatch):
    model = torch.nn.ParameterDict({"w": torch.zeros(1, dtype=torch.bfloat16)})
    run, change = viaduct.join(model), torch.tensor([1.001])
    weights, group = run._parts.weights, run._parts.group
    weights.imitate(Settings(local=LocalSteps(1, 0, 1.0, 0.0)))
    weights.outer.count_step()
    with monkeypatch.context() as other_site:
        other_site.setattr(group, "_used", lambda _: ["w"])
        other_site.setattr(group, "mean", lambda result, into, _: group.sums.deliver(
            lambda _: change, result.used, 1, into))
        weights.merge(last=True)
    run.leave()
    assert torch.equal(weights.outer.common["w"], -change)


# ---- loaders ----
ROWS, PASSES = 240, 2       # whole batches for each number of readers


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(range(ROWS))


DATA = {"map": lambda: range(ROWS), "stream": Stream,
        "shards": lambda: viaduct.Shards([range(100), range(100, 130), range(130, ROWS)],
                                         lambda shard, seed: shard)}


class LateReaders(readers.Readers):
    """As overlap.py uses them. `counted` has the rows whose changes have reached the weights."""

    def __init__(self, *given):
        super().__init__(*given)
        self.counted, self.held = collections.Counter(), collections.defaultdict(list)
        self.flight, self.is_short = None, False

    def train(self):
        batches = self.next()
        for name, batch in (batches or {}).items():
            self.held[name] += batch.tolist()
        return batches is not None

    def depart(self):
        marks = {}
        while not marks:
            for name, loader in self.loaders.items():
                try:
                    marks[name] = loader.depart()
                except readers.Waits:
                    continue
            hosts = [loader._host for loader in self.loaders.values()]
            for host in () if marks else hosts:
                host.answer = {other.reader: other.said for other in hosts}
        notes = readers.through_json({name: each.note() for name, each in self.loaders.items()})
        self.flight = notes, marks, {name: self.held.pop(name, []) for name in self.loaders}

    def land(self):
        if self.flight:
            (notes, marks, rows), self.flight = self.flight, None
            for name, loader in self.loaders.items():
                loader.confirm(notes, marks[name])
                self.counted.update(rows.pop(name))
            self.counted.update(row for each in rows.values() for row in each)   # lost since

    def settle(self):
        self.land()
        self.commit()
        for name in self.loaders:
            self.counted.update(self.held.pop(name, []))
        self.held.clear()
        self.regroup(list(self.loaders))
        self.is_short = False

    def borrow(self, name):
        """A resume in which that reader has only the first one's state."""
        state, names = readers.through_json(self.first.state_dict()), list(self.loaders)
        self.held.pop(name, None)
        for each in names:
            loader = self.loaders[each] = self.make(readers.Host(names, each))
            loader.load_state_dict(state)
            loader.regroup([name])
            self.iterators[each] = iter(loader)


@pytest.mark.parametrize("kind", DATA)
def test_each_row_counts_once_although_commits_come_late(seed, kind):
    for case in range(12):
        draws = random.Random(f"{seed} {case}")
        group = LateReaders.of(3, DATA[kind](), batch_size=2,
                               **{"lookahead": 50} if kind == "shards" else {})
        borrows_at = draws.choice([2, 3, 6, 7]) if case % 2 else None
        # Also two in a row. docs/limits.md has a loss between borrowing and the next exchange.
        losses = sorted(draws.choices(range(9 if borrows_at else 3, 16), k=case % 3))
        for number in range(PASSES):
            group.begin()
            step = 0
            while True:
                while losses and not number and step == losses[0]:
                    losses.pop(0)
                    group.land()
                    group.lose([list(group.loaders)[-1]])
                    group.held.pop(f"site/{len(group.loaders)}", None)
                if step and step % 4 == 0:
                    group.settle() if group.is_short else group.depart()
                    group.is_short = len(group.loaders) < len(group.first._host.readers)
                elif step % 4 == 2:
                    group.land()
                if step == borrows_at and not number and len(group.loaders) == 3:
                    group.borrow("site/1")
                if not group.train():
                    break
                step += 1
            group.iterators = {}
            group.settle()
        left_out = ROWS * PASSES - sum(group.counted.values())
        assert max(group.counted.values()) == PASSES, case
        assert left_out < 3 * PASSES, case      # fewer rows than readers at the end of a pass
        assert group.first.ledger() == {"passes": PASSES, "missing": left_out, "duplicated": 0}
