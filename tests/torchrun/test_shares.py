"""The decisions of lending, the search for state, and the way of a batch between two ranks."""
import collections
import dataclasses
import functools
import itertools
import os
import pickle
import random
import sys
import types

import numpy
import pytest
import torch
from torch.distributed.fsdp import CPUOffloadPolicy

from viaduct.common.messages.mail import BODY_BYTES_MAX, URGENT_BYTES_MAX
from viaduct.torchrun.lending import courier, deal, idling, pace, state
from viaduct.torchrun.lending.deal import Shape
from viaduct.torchrun.lending.pace import Pace, Report

CPU = torch.device("cpu")
PAIR = Shape((1, 1), 8)


@pytest.mark.parametrize("shape, batch_s, totals", [
    (PAIR, [1, 2], (11, 5)), (PAIR, [3, 1], (4, 12)), (PAIR, [1, 1.1], (8, 8)),
    (PAIR, [1, 1000], (15, 1)), (PAIR._replace(least=2), [1, 1000], (14, 2)),
    (Shape((1, 1), 1), [1, 9], (1, 1)), (Shape((8, 3), 4), [1, 2], (38, 6)),
    (Shape((8, 3), 4, is_alike=True), [1, 2], (32, 12)),
    (Shape((4096, 4096, 2048), 64, is_alike=True), [1, 2, 4], (4096 * 99, 4096 * 49, 2048 * 24))])
def test_examples_of_shares(shape, batch_s, totals):
    assert deal.deal(shape, batch_s) == totals


def test_drawn_shares_are_the_best_and_lose_no_batch():
    drawn = random.Random(int(os.environ.get("VIADUCT_TEST_SEED", 1)))
    for _ in range(300):
        ranks = tuple(drawn.randint(1, 3) for _ in range(drawn.randint(2, 3)))
        shape = Shape(ranks, drawn.randint(2, 5), drawn.random() < 0.5, drawn.randint(1, 2))
        batch_s, total = [drawn.uniform(1, 5) for _ in ranks], sum(shape.equal)
        totals = deal.deal(shape, batch_s)
        firsts = itertools.product(*(range(each * shape.least, total) for each in ranks[:-1]))
        allowed = [each for each in ((*first, total - sum(first)) for first in firsts)
                   if each[-1] >= ranks[-1] * shape.least and not (
                       shape.is_alike and any(map(int.__mod__, each, ranks)))]
        assert totals in allowed
        assert deal.longest_s(shape, totals, batch_s) == min(
            deal.longest_s(shape, each, batch_s) for each in allowed)
        loans, counts = deal.loans(shape, totals), deal.counts(shape, totals)
        assert len({each[:2] for each in loans}) == len(loans)
        for rank, count in enumerate(counts):
            lent = [each.position for each in loans if each.lender == rank]
            borrowed = sum(each.borrower == rank for each in loans)
            assert shape.size - len(lent) + borrowed == count and not (lent and borrowed)
            assert shape.size - 1 not in lent and (count == 1 or 0 not in lent)


def test_lending_begins_only_for_a_tenth_of_the_step():
    for step_s, totals in (16, (11, 5)), (49, (11, 5)), (51, (8, 8)):
        own = Pace(PAIR)
        own.hear([Report(1, step_s), Report(2, step_s)])
        assert own.totals == totals


def test_equal_sites_are_measured_ever_more_rarely():
    own = Pace(PAIR)
    for _ in range(9):
        own.hear([Report(1, 9), Report(1.1, 9)])
    assert (own.totals, own.window_steps) == ((8, 8), pace.WINDOW_STEPS_MAX)


@pytest.mark.parametrize("step_s, totals", [(11.5, (11, 5)), (15, (8, 8)), (20, (8, 8))])
def test_lending_ends_without_its_gain(step_s, totals):
    own = Pace(PAIR)
    own.hear([Report(1, 16), Report(2, 16)])
    own.hear([Report(1, step_s), Report(2, step_s)])
    assert (own.totals, own.has_given_up) == (totals, totals == (8, 8))
    assert (own.window_steps == pace.REST_STEPS) == own.has_given_up


def test_shares_follow_the_speeds():
    own = Pace(PAIR, [1, 2])
    assert own.totals == (11, 5)
    for batch_s, totals in ((1, 3), (12, 4)), ((1, 0), (12, 4)), ((1, 1), (8, 8)):
        step_s = deal.longest_s(PAIR, own.totals, batch_s)
        own.hear([Report(each, step_s) for each in batch_s])
        assert own.totals == totals


def test_a_site_with_one_micro_batch_is_measured_again():
    own, steps = Pace(PAIR, [1, 99]), 0
    while own.totals == (15, 1) and steps < 1000:
        steps += own.window_steps
        own.hear([Report(1, 15), Report(0, 15)])
    assert own.totals == (8, 8) and steps < pace.BLIND_STEPS + pace.WINDOW_STEPS_MAX


@pytest.mark.parametrize("fast, slow, idles", [
    ([1] * 8, [2] * 8, True), ([1] * 7 + [30], [2] * 8, True), ([1] * 8, [1] * 5 + [9] * 3, False),
    ([1] * 8, [1.2] * 8, False), ([0.01] * 8, [0.1] * 8, False)])
def test_only_a_steady_wait_counts_as_idling(fast, slow, idles):
    found = idling.find([idling.Times(slow, slow), idling.Times(fast, slow)])
    assert bool(found) == idles
    if found:
        assert (found.fast, found.slow, found.share) == (1, 0, 0.5)
        assert idling.gain(found, PAIR) == 5 / 16 and not idling.gain(found, Shape((1, 1), 1))


class Helper:
    count = 0

    def __call__(self, memory=[], *, named={}):     # noqa: B006
        return OF_CALL, memory, named

    @staticmethod
    def static():
        return OF_STATIC, settings.calls

    @property
    def read(self):
        return OF_PROPERTY


@dataclasses.dataclass(slots=True)
class Slots:
    count: int = 0


class Hook:
    def note(self, *_):
        pass


class Sharp(torch.optim.SGD):
    pass


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.line, self.helper = torch.nn.Linear(2, 2), Helper()
        self.teacher = torch.nn.Linear(2, 2).requires_grad_(False)
        self.register_buffer("queue", torch.zeros(1 << 17))
        self.recent, self.sums = collections.deque([1], maxlen=1), {"loss": [0.0]}
        self.array, self.best = numpy.zeros(3), float("nan")
        self.line.register_forward_hook(functools.partial(HOOK.note, 1))
        self.missing = torch.tensor(float("nan"))
        self.slots, self.counts, self.bank = Slots(), [0] * 999, torch.zeros(1 << 17)
        self.table = collections.UserDict()
        self.options = CPUOffloadPolicy()     # a library's dataclass
        self.optimizer = torch.optim.SGD(self.line.parameters(), 1)
        self.sharp = Sharp(self.line.parameters(), 1)
        self.register_buffer("ring", torch.arange(float(1 << 17)))
        self.control = dataclasses.make_dataclass("TrainerControl", ["should_save"])(False)
        type(self.control).__module__ = "transformers.trainer_callback"
        self.line.weight.register_hook(OF_WEIGHT.note)

    def forward(self, x):
        return self.line(x) + len(HISTORY)


HISTORY, HOOK, OF_WEIGHT, OF_CALL, OF_STATIC, OF_PROPERTY = [], Hook(), Hook(), [], [], []
settings = types.ModuleType("settings")


@pytest.mark.parametrize("change, name", [
    (lambda own: own.queue.data.add_(1), "Model.queue"),
    (lambda own: own.recent.append(2), "Model.recent"),
    (lambda own: own.sums["loss"].__setitem__(0, 1.0), "Model.sums"),
    (lambda own: own.array.fill(1), "Model.array"),
    (lambda own: own.teacher.bias.data.add_(1), "Linear.bias"),
    (lambda own: own.line.weight.detach().clamp_(0, 0), "Linear.weight"),
    (lambda own: setattr(own.helper, "calls", 1), "Helper.calls"),
    (lambda own: setattr(Helper, "count", Helper.count + 1), "Helper.count"),
    (lambda own: setattr(own, "other_data", iter([1])), "Model.other_data"),
    (lambda own: setattr(HOOK, "last", random.random()), "Hook.last"),
    (lambda own: HISTORY.append(1), f"{__name__}.HISTORY"),
    (lambda own: own.queue.data[5:6].add_(1), "Model.queue"),
    (lambda own: own.bank[5:6].add_(1), "Model.bank"),
    (lambda own: own.line.weight.data.mul_(0.9), "Linear.weight"),
    (lambda own: own.counts.__setitem__(3, 1), "Model.counts"),
    (lambda own: own.table.update(a=1), "Model.table"),
    (lambda own: setattr(own.slots, "count", 1), "Slots.count"),
    (lambda own: setattr(own.options, "step", 1), "CPUOffloadPolicy.step"),
    (lambda own: own.optimizer.param_groups[0].update(lr=2), "SGD.lr"),
    (lambda own: own.optimizer.param_groups[0].update(lr=1), None),
    (lambda own: own.optimizer.param_groups[0].update(momentum=2), "SGD.momentum"),
    (lambda own: own.sharp.param_groups[0].update(lr=2), "Sharp.lr"),
    (lambda own: setattr(own.sharp, "losses", 1), "Sharp.losses"),
    (lambda own: own.ring.copy_(own.ring.roll(64)), "Model.ring"),
    (lambda own: setattr(own.control, "should_save", True), None),
    (lambda own: setattr(OF_WEIGHT, "norm", random.random()), "Hook.norm"),
    (lambda own: setattr(settings, "calls", random.random()), "settings.calls"),
    (lambda own: setattr(Helper.static, "calls", random.random()), "static.calls"),
    (lambda own: own.helper()[1].append(1), "__call__.__defaults__"),
    (lambda own: own.helper()[2].update({random.random(): 1}), "__call__.__kwdefaults__"),
    (lambda own: OF_CALL.append(1), f"{__name__}.OF_CALL"),
    (lambda own: OF_STATIC.append(1), f"{__name__}.OF_STATIC"),
    (lambda own: OF_PROPERTY.append(1), f"{__name__}.OF_PROPERTY"),
    (lambda own: own.eval()(torch.ones(2)).sum().backward(), None)])
def test_the_search_for_state(change, name):
    for trust in [], [str(name)], [str(name).rpartition(".")[2]]:
        model = Model()
        before = state.marks([model], trust)
        change(model)
        found = state.changed(before, state.marks([model], trust))
        assert found == ([name] if name and not trust else [])


def fused_in(monkeypatch, path):
    """Returns a model with a function of that module, which counts its calls in a variable."""
    monkeypatch.setitem(sys.modules, path.stem, module := types.ModuleType(path.stem))
    module.__file__ = str(path)
    exec("CALLS = []\ndef fused(): CALLS.append(1)", vars(module))      # noqa: S102
    model = torch.nn.Module()
    model.fused = module.fused
    return model


def changes(model, action):
    before = state.marks([model], [])
    action()
    return state.changed(before, state.marks([model], []))


@pytest.mark.parametrize("name", ["kernels", "unlisted"])
@pytest.mark.parametrize("folder, record, is_own", [
    ("code", "other/__init__.py", True), ("site-packages", "", False), ("target", "{}.py", False)])
def test_only_an_installed_known_package_is_left_out(monkeypatch, tmp_path, name, folder, record,
                                                     is_own):
    (listing := tmp_path / folder / "some-1.dist-info/RECORD").parent.mkdir(parents=True)
    listing.write_text(f"{record.format(name)},sha256=0,1\n")
    model = fused_in(monkeypatch, tmp_path / folder / f"{name}.py")
    assert changes(model, model.fused) == [f"{name}.CALLS"] * (is_own or name == "unlisted")


def test_the_program_itself_may_be_installed(monkeypatch, tmp_path):
    monkeypatch.setattr(sys.modules["__main__"], "__package__", "project.tools")
    fused_in(monkeypatch, tmp_path / "site-packages/project.py")
    model, scope = torch.nn.Module(), {"__name__": "__main__"}
    exec("import project\ndef count(): project.CALLS.append(1)", scope)      # noqa: S102
    model.count = scope["count"]
    assert changes(model, model.count) == ["project.CALLS"]


def test_a_counter_is_state_only_if_it_moves():
    model = torch.nn.Module()
    model.tokens = itertools.count()
    assert not changes(model, list)
    assert changes(model, lambda: next(model.tokens)) == ["Module.tokens"]


def test_a_model_of_the_hub_has_no_state():
    from huggingface_hub import PyTorchModelHubMixin

    class Net(torch.nn.Linear, PyTorchModelHubMixin):
        pass

    model = Net(2, 2)
    assert not changes(model, lambda: model(torch.ones(2)))


def test_the_search_reaches_the_end_of_a_long_chain():
    model, scope = torch.nn.Module(), {"__name__": "__main__", "end": []}
    exec("def f0(): end.append(1)\n" + "".join(     # noqa: S102
        f"def f{number + 1}(): f{number}()\n" for number in range(2000)), scope)
    model.first = scope["f2000"]
    assert changes(model, scope["f0"]) == ["end"]


def test_equal_samples_take_one_comparison(monkeypatch):
    model, calls, equal = Model(), [], torch.equal
    monkeypatch.setattr(torch, "equal", lambda *pair: calls.append(1) or equal(*pair))
    assert not changes(model, list) and calls == [1]


def test_local_steps_may_write_other_values_into_the_weights():
    model = Model()
    before = state.marks([model], [], state.Weights.VERSIONS)
    model.line.weight.data.add_(1)
    assert not state.changed(before, state.marks([model], [], state.Weights.VERSIONS))


class Wire:
    def __init__(self):
        self.messages = collections.defaultdict(collections.deque)
        self.urgencies = {}

    def send(self, to, key, body, urgent=False):
        assert len(body) <= (URGENT_BYTES_MAX if urgent else BODY_BYTES_MAX)
        assert self.urgencies.setdefault(key, urgent) == urgent     # or one could overtake
        self.messages[key].append(bytearray(body))

    def take(self, sender, key, timeout_s):
        return sender, self.messages[key].popleft()


@dataclasses.dataclass
class Batch:
    values: torch.Tensor
    names: list


def test_a_small_batch_cannot_overtake_a_large_one():
    own, batches = courier.Courier(Wire(), "lend", CPU), [torch.rand(600_000), torch.rand(100_000)]
    for batch in batches:
        own.send([1], "batch", own.pack(batch))
    assert all(torch.equal(own.take(0, "batch"), batch) for batch in batches)


def test_a_batch_above_the_limit_does_not_leave(monkeypatch):
    monkeypatch.setattr(courier, "VALUE_BYTES_MAX", 8192)
    assert courier.pack(torch.rand(1024), CPU)
    with pytest.raises(pickle.PicklingError, match="the limit is 8192"):
        courier.pack(torch.rand(2048), CPU)


@pytest.mark.parametrize("elements", [0, 5, 100_000, 600_000])
def test_a_batch_arrives_as_it_is_and_without_its_data_set(elements):
    wire, values = Wire(), torch.rand(2_000_000)[7:7 + elements]
    own = courier.Courier(wire, "lend", CPU)
    data = own.pack(Batch(values, ["a"]))
    assert len(data) < values.nbytes + 4096
    own.send([1], "batch", data)
    own.send([1], "batch", own.pack(None))
    found = own.take(0, "batch")
    assert torch.equal(found.values, values) and found.names == ["a"]
    assert own.take(0, "batch") is None and not any(wire.messages.values())
